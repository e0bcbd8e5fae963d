"""Sphinx's settings for `make docs`. The source is the repository, so links work in both."""

import inspect
import re
import shutil
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from pkgutil import resolve_name

import django
from django.conf import settings
from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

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

#: A module and its names, on a page of the Python reference. `Class.member` is shown apart from its class.
_NAMES = re.compile(r"^```names (\S+)\n([^`]*)```", re.MULTILINE)


def _navigation(readme: str) -> Iterator[str]:
    """Make a section of the sidebar from each row of the README's table of pages."""
    table = readme.partition("\n## Documentation\n")[2]
    for caption, cell in re.findall(r"^\| ([\w ]+) \| (\[.*) \|$", table, re.MULTILINE):
        yield _toctree(cell, f":caption: {caption}\n")


def _toctree(links: str, options: str = "") -> str:
    pages = "\n".join(re.findall(r"\]\((.+?)\.md\)", links))
    return f"\n```{{toctree}}\n{options}:hidden:\n\n{pages}\n```"


def _autodoc(block: re.Match[str]) -> str:
    """Turn a block of names into autodoc's directives."""
    module = block[1]
    integrators = Path(__file__).with_name("reference").joinpath("python-integrators.md")
    lines = [f".. currentmodule:: {module}"]
    for name in block[2].split():
        value = resolve_name(f"{module}:{name}")
        if "." in name:
            lines.append(f".. auto{'method' if callable(value) else 'property'}:: {name}")
        elif not inspect.isclass(value):
            lines.append(f".. autofunction:: {name}")
        else:
            lines.append(
                f".. auto{'exception' if issubclass(value, Exception) else 'class'}:: {name}"
            )
            if members := re.findall(rf"\b{name}\.(\w+)", integrators.read_text()):
                lines.append(f"   :exclude-members: {', '.join(members)}")
    return "\n".join(["```{eval-rst}", *lines, "```"])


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
    elif page == "docs/reference/python":
        source[0] += _toctree(source[0])
    elif page.startswith("docs/reference/python-"):
        source[0] = _NAMES.sub(_autodoc, source[0])
    elif page == "docs/reference/settings":
        source[0] = "\n\n".join([source[0], *_settings()])
    elif ("/" in page and not page.startswith("docs/")) or page.startswith(
        ("docs/measured", "SEC")
    ):
        source[0] = f"---\norphan: true\n---\n{source[0]}"  # Only links lead to these.


def _add_index(app: Sphinx, error: Exception | None) -> None:
    if error is None:
        shutil.copy(Path(app.outdir, "README.html"), Path(app.outdir, "index.html"))


def setup(app: Sphinx) -> None:
    """Register the hooks, and configure Django so that its back end can be imported."""
    settings.configure()
    django.setup()
    app.add_lexer("hex", TextLexer)
    app.connect("source-read", _complete)
    app.connect("build-finished", _add_index)
