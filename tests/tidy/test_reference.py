"""The pages of the Python reference must show each public name once."""

import re
from collections import Counter
from importlib import import_module

import pytest

from tests.tidy.repository import ROOT, read

PAGES = sorted(ROOT.glob("docs/reference/python-*.md"))
PUBLIC = (
    "tasks",
    "client",
    "client.sync",
    "testing",
    "contrib.outbox",
    "contrib.otel",
    "contrib.sentry",
    "contrib.django",
)


def shown() -> Counter[str]:
    """Count the full names in the pages' blocks of names, and in their explicit directives."""
    text = "".join(page.read_text() for page in PAGES)
    blocks = re.findall(r"^```names (\S+)\n([^`]*)```", text, re.MULTILINE)
    listed = [f"{module}.{name}" for module, names in blocks for name in names.split()]
    return Counter(listed + re.findall(r"^\.\. [\w:]+:: (\S+)", text, re.MULTILINE))


@pytest.mark.long
@pytest.mark.parametrize("module", [f"chronosdb.{name}" for name in PUBLIC])
def test_each_public_name_is_on_exactly_one_page(module: str) -> None:
    counts = shown()
    names = import_module(module).__all__
    assert {name: counts[f"{module}.{name}"] for name in names} == dict.fromkeys(names, 1)


def test_the_index_links_every_page() -> None:
    linked = re.findall(r"\]\((python-.+?)\)", read("docs/reference/python.md"))
    assert sorted(linked) == [page.name for page in PAGES]
