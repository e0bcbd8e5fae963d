"""Repository paths and file helpers for the tidy tests."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
SOURCE_FOLDERS = ("client", "node", "raft", "sched", "wal")
PACKAGES = (
    "client/chronosdb/client",
    "client/chronosdb/common",
    "client/chronosdb/contrib",
    "client/chronosdb/wire",
    "node/chronosdb/node",
    "node/chronosdb/testing",
    "raft/chronosdb/raft",
    "sched/chronosdb/sched",
    "wal/chronosdb/wal",
)


def python_files(*folders: str) -> list[str]:
    """List the Python files in these folders, relative to the repository root."""
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    return sorted(str(path.relative_to(ROOT)) for path in paths if "node_modules" not in path.parts)


SOURCES = python_files(*SOURCE_FOLDERS)
EVERYTHING = python_files(*SOURCE_FOLDERS, "tests", "bench")


def read(path: str) -> str:
    return (ROOT / path).read_text()


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield all nested statements. Unlike `ast.walk`, skip the far more numerous expressions."""
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, block, ()):
            yield child
            yield from statements(child)


@cache
def pyproject() -> dict[str, Any]:
    return tomllib.loads(read("pyproject.toml"))


def requirement_name(requirement: str) -> str:
    """Return a requirement's lowercase name, such as pysyncobj for PySyncObj==0.3.17."""
    found = re.match(r"[A-Za-z0-9._-]+", requirement)
    assert found is not None
    return found[0].lower()
