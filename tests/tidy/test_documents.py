"""Every command and option shown in the documentation must exist."""

import re
import shlex
from collections.abc import Iterator
from importlib.metadata import version

import pytest

from tests.tidy.commands import problem
from tests.tidy.repository import ROOT, pyproject, read

DOCUMENTS = sorted(
    str(path.relative_to(ROOT))
    for pattern in ("*.md", "docs/*.md", "*/README.md")
    for path in ROOT.glob(pattern)
)


def commands(document: str) -> Iterator[list[str]]:
    """Yield the words of each command in a document's code blocks, split at pipes and comments."""
    blocks = re.findall(r"^```(\w*)\n(.*?)^```", read(document), re.MULTILINE | re.DOTALL)
    for block in (text for kind, text in blocks if kind in {"", "sh", "bash", "console", "text"}):
        for line in block.replace("\\\n", " ").splitlines():
            for part in re.split(r"\s[|&;><]+\s|\s#\s", line.removeprefix("$ ").strip()):
                if re.match(r"(make|chronos|chronos-node)\b(?!\.)", part):
                    yield shlex.split(part)


@pytest.mark.parametrize("document", DOCUMENTS)
def test_commands_in_documents_exist(document: str) -> None:
    found = {shlex.join(words): problem(words) for words in commands(document)}
    assert {line: word for line, word in found.items() if word is not None} == {}


@pytest.mark.parametrize(
    ("line", "word"),
    [
        ("make demo", None),
        ("make dmeo", "dmeo"),
        ("chronos --json topic create orders --partitions 4", None),
        ("chronos topics", "topics"),
        ("chronos topic create orders --partition 4", "--partition"),
        ("chronos-node --data-dir /srv", None),
        ("chronos-node --datadir /srv", "--datadir"),
    ],
)
def test_the_checker_detects_misspelled_commands(line: str, word: str | None) -> None:
    assert problem(shlex.split(line)) == word


def test_the_readme_shows_make_demo_and_make_test() -> None:
    shown = [shlex.join(words) for words in commands("README.md")]
    assert {"make demo", "make test"} <= set(shown)


def test_package_pyproject_and_changelog_versions_agree() -> None:
    declared = pyproject()["project"]["version"]
    assert version("chronosdb") == declared, "reinstall: pip install --no-deps -e ."
    assert declared in read("CHANGELOG.md")
