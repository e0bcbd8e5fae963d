"""Sphinx's settings for `make docs`. The source is the repository, so links work in both."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from importlib import import_module, metadata
from pathlib import Path

import django
from django.conf import settings
from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util import logging

from chronosdb.node.configuration.config import SETTINGS
from chronosdb.node.configuration.setting_sources import PREFIX

project = "ChronosDB"
release = metadata.version("chronosdb")
root_doc = "README"
include_patterns = ["*.md", "docs/**.md", "*/*.md", "tests/*/README.md", "client/*/README.md"]
exclude_patterns = [".*", "build", "site", "**/node_modules"]

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_click"]
myst_heading_anchors = 4
autodoc_default_options = {
    "members": True,
    "undoc-members": True,
    "inherited-members": "BaseException,Struct,tuple,dict",
}
autodoc_preserve_defaults = True
napoleon_use_ivar = True
default_role = "literal"
add_module_names = False
toc_object_entries_show_parents = "hide"
maximum_signature_line_length = 100
smartquotes = False

html_theme = "furo"
html_title = f"{project} {release}"
html_show_copyright = False
html_copy_source = False

#: Every name in the `__all__` of these modules must be in the reference.
_PUBLIC = (
    "client",
    "client.sync",
    "testing",
    "contrib.outbox",
    "contrib.otel",
    "contrib.sentry",
    "contrib.django",
)


def _navigation(readme: str) -> Iterator[str]:
    """Make a section of the sidebar from each row of the README's table of pages."""
    table = readme.partition("\n## Documentation\n")[2]
    for caption, cell in re.findall(r"^\| ([\w ]+) \| (\[.*) \|$", table, re.MULTILINE):
        pages = "\n".join(re.findall(r"\]\((.+?)\.md\)", cell))
        yield f"```{{toctree}}\n:caption: {caption}\n:hidden:\n\n{pages}\n```"


def _settings() -> Iterator[str]:
    for one in SETTINGS:
        limits = {"at least": one.low, "at most": one.high}
        facts = [f"Default `{one.toml(one.default)}`"]
        facts += [f"{name} `{one.kind.show(to)}`" for name, to in limits.items() if to is not None]
        about = re.sub(r"[*<_]", r"\\\g<0>", one.about)
        names = f"`{one.flag}`, `{one.variable(PREFIX)}`"
        yield f"## {one.key}\n\n{about}\n\n{', '.join(facts)}. Also {names}."


def _complete(app: Sphinx, page: str, source: list[str]) -> None:
    """Append the generated parts of a page."""
    if page.startswith("docs/measured/"):
        plots = sorted(Path(app.srcdir).glob(f"build/plots/{Path(page).name}-*.svg"))
        source[0] += "".join(f"\n![{plot.stem}](/build/plots/{plot.name})\n" for plot in plots)
    if page == root_doc:
        source[0] = "\n\n".join([source[0], *_navigation(source[0])])
    elif page == "docs/reference/settings":
        source[0] = "\n\n".join([source[0], *_settings()])
    elif ("/" in page and not page.startswith("docs/")) or page.startswith(
        ("docs/measured", "SEC")
    ):
        source[0] = f"---\norphan: true\n---\n{source[0]}"  # Only links lead to these.


def _check_reference(_app: Sphinx, env: BuildEnvironment) -> None:
    documented = env.domains.python_domain.objects
    for module in (f"chronosdb.{name}" for name in _PUBLIC):
        for name in import_module(module).__all__:
            if f"{module}.{name}" not in documented:
                logging.getLogger(__name__).warning("the reference lacks %s.%s", module, name)


def _add_index(app: Sphinx, error: Exception | None) -> None:
    if error is None:
        shutil.copy(Path(app.outdir, "README.html"), Path(app.outdir, "index.html"))


def setup(app: Sphinx) -> None:
    """Register the hooks, and configure Django so that its back end can be imported."""
    settings.configure()
    django.setup()
    app.add_lexer("hex", TextLexer)
    app.connect("source-read", _complete)
    app.connect("env-check-consistency", _check_reference)
    app.connect("build-finished", _add_index)
