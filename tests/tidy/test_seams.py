"""Only the seam modules may access the clock, disk, network, threads and randomness."""

import re
from itertools import pairwise
from pathlib import PurePath

import pytest

from tests.tidy.repository import EVERYTHING, SEAMS, SOURCES, pyproject, read

BANNED = "TID251"
LINT = pyproject()["tool"]["ruff"]["lint"]


def exempt_files() -> set[str]:
    """Return the source files exempted from ruff's banned-API rule, by comment or configuration."""
    by_comment = {path for path in SOURCES if re.search(rf"noqa:.*\b{BANNED}\b", read(path))}
    globs = [glob for glob, rules in LINT["per-file-ignores"].items() if BANNED in rules]
    by_config = {path for path in SOURCES for glob in globs if PurePath(path).match(glob)}
    return by_comment | by_config


@pytest.mark.long
def test_only_seams_may_use_banned_apis() -> None:
    assert exempt_files() - set(SEAMS) == set()


@pytest.mark.parametrize(
    "name",
    [
        "time.time",
        "time.time_ns",
        "time.monotonic",
        "time.sleep",
        "datetime.datetime.now",
        "random",
        "os.urandom",
        "uuid.uuid1",
        "uuid.uuid4",
        "os.fsync",
        "builtins.open",
        "socket",
        "threading",
        "trio.to_thread",
        "msgspec.json.decode",
        "msgspec.msgpack.decode",
        "msgspec.convert",
    ],
)
def test_nondeterministic_and_unsafe_apis_are_banned(name: str) -> None:
    assert name in LINT["flake8-tidy-imports"]["banned-api"]


def test_every_lint_suppression_names_its_rules() -> None:
    blanket = re.compile(r"#\s*(ruff:\s*)?noqa(?!\s*:\s*[A-Z]+[0-9]+)", re.IGNORECASE)
    here = str(PurePath("tests/tidy/test_seams.py"))
    assert [path for path in EVERYTHING if path != here and blanket.search(read(path))] == []


def test_every_exception_for_source_files_is_explained() -> None:
    """Each per-file ignore needs a comment above it. Adjacent equal ignores may share one."""
    section = read("pyproject.toml").split("[tool.ruff.lint.per-file-ignores]\n")[1].split("\n[")[0]
    explained = ""
    bare = []
    for before, line in pairwise(["", *section.splitlines()]):
        rules = line.partition(" = ")[2]
        if before.startswith("#"):
            explained = rules
        if re.match(r'"(client|node|raft|sched|wal)/', line) and rules != explained:
            bare.append(line)
    assert bare == []
