"""Which of the recorded names the manual shows. Only those are promised."""

import html
import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.compare import HAS, Facts

ROOT = Path(__file__).parents[2]
#: The sections of Python's names.
_PYTHON = ("python", "python, handed out", "otel", "sentry", "celery")
#: The manual gives these members by a rule: an error's bases, and the node's settings with units.
_BY_RULE = (", caught as", "(**settings)")


def build() -> str:
    """Return the text of this checkout's manual, with its generated references."""
    with TemporaryDirectory() as site:
        command = [sys.executable, "-m", "sphinx", "--quiet", "--conf-dir", "docs", ".", site]
        subprocess.run(command, cwd=ROOT, check=True)
        return text_of(Path(site), ROOT / "docs/examples")


def text_of(site: Path, examples: Path) -> str:
    """Return the pages for users, without the changelog and the notes of developers."""
    pages = [site / "README.html", *site.glob("docs/*.html"), *site.glob("docs/reference/*.html")]
    texts = [html.unescape(re.sub(r"<[^>]*>", " ", page.read_text())) for page in pages]
    programs = [path for path in examples.rglob("*") if path.suffix in {".py", ".ts", ".mts"}]
    return "\n".join([*texts, *(path.read_text() for path in programs)])


def shown(sections: dict[str, Facts], manual: str) -> dict[str, Facts]:
    """Leave out the names that are no word of the manual.

    The node's OpenAPI document is a reference too, so the HTTP API stays whole.
    """
    words = {*re.findall(r"\w+", manual), *re.findall(r"--\w[\w-]*", manual)}

    def has(path: str) -> bool:
        return all(name in words or name[:2] == "__" for name in re.findall(r"\w+", path))

    def limited(name: str, facts: Facts) -> Facts:
        if HAS not in facts or name.endswith(_BY_RULE):
            return facts
        return facts | {HAS: list(filter(has, facts[HAS]))}

    found = {}
    for section, entries in sections.items():
        kept = entries.items()
        if section in _PYTHON:
            kept = ((name, limited(name, one)) for name, one in kept if has(name))
        elif section == "exports":  # The manual shows options without the names of their types.
            kept = ((name, limited(name, one)) for name, one in kept)
            kept = ((name, one) for name, one in kept if has(name.split(".")[-1]) or one.get(HAS))
        elif section == "wire":  # The lists of tags have no name in the manual.
            kept = ((name, one) for name, one in kept if has(name) or HAS in one)
        elif section == "commands":
            kept = (
                (name, {k: v for k, v in one.items() if k[:2] != "--" or k in words})
                for name, one in kept
            )
        elif section.startswith("json, "):
            kept = ((name, limited(name, one)) for name, one in kept)
        found[section] = dict(kept)
    return found
