"""The links, package list and seam list in the documentation must match the repository."""

import re
from pathlib import Path

import pytest

from tests.tidy.repository import ROOT, SEAMS, read

PACKAGE_READMES = "node/chronosdb/**/README.md"
DOCUMENTS = sorted(
    str(path.relative_to(ROOT))
    for pattern in ("*.md", "docs/**/*.md", "*/README.md", "*/FORMAT.md", PACKAGE_READMES)
    for path in ROOT.glob(pattern)
)
NODE = ROOT / "node/chronosdb/node"


def anchors(text: str) -> set[str]:
    """Return the link anchors of a document's headings."""
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def is_broken(document: Path, link: str) -> bool:
    """Return whether a relative link points to a missing file or heading."""
    path, _, fragment = link.partition("#")
    target = document.parent / path if path else document
    return not target.exists() or (bool(fragment) and fragment not in anchors(target.read_text()))


@pytest.mark.parametrize("name", DOCUMENTS)
def test_relative_links_resolve(name: str) -> None:
    links = re.findall(r"\]\((?!https?:)([^)\s]+)\)", read(name))
    assert [link for link in links if is_broken(ROOT / name, link)] == []


def test_the_node_readme_lists_every_package() -> None:
    listed = re.findall(r"^\| `(\w+)/`", read("node/README.md"), re.MULTILINE)
    assert sorted(listed) == sorted(path.parent.name for path in NODE.glob("*/__init__.py"))


def test_the_node_readme_says_which_packages_have_a_readme() -> None:
    listed = re.findall(r"^\| `(\w+)/` \|[^|]+\| \w", read("node/README.md"), re.MULTILINE)
    assert sorted(listed) == sorted(path.parent.name for path in NODE.glob("*/README.md"))


@pytest.mark.parametrize("path", SEAMS)
def test_the_node_readme_names_each_seam(path: str) -> None:
    assert f"`{path}`" in read("node/README.md")


def test_the_tests_readme_gives_each_folder_its_kind() -> None:
    kinds = read("tests/README.md").partition("\n## ")[0]
    folders = {path.parent.name for path in ROOT.glob("tests/*/*.py")}
    assert sorted(re.findall(r"`(\w+)`", kinds)) == sorted(folders)
