"""Reads the tables of docs/metrics.md."""

import re

from tests.tidy.repository import read

PAGE = read("docs/metrics.md")
STANDALONE, _, _rest = PAGE.partition("\n## In a cluster\n")
CLUSTER = _rest.partition("\n## ")[0]
_TYPES = {"total": "counter", "bucket": "histogram"}


def documented(text: str) -> dict[str, tuple[str, str, frozenset[str]]]:
    """Return the help text, type and labels of each metric in a part of the page."""
    rows = re.findall(r"^\| `(chronosdb_\w+)(\S*)` \| (.*?) \|$", text, re.MULTILINE)
    return {
        name.removesuffix("_bucket"): (
            meaning,
            _TYPES.get(name.rpartition("_")[2], "gauge"),
            frozenset(re.findall(r"\w+", labels)),
        )
        for name, labels, meaning in rows
    }
