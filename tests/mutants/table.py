"""Load the mutant tables: small patches, each with the tests that must catch it.

A patch replaces text that must occur exactly once in a product file. Any other count means that the
table is out of date, and is an error.
"""

import re
import shlex
import tomllib
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Self

ROOT = Path(__file__).parents[2]
TABLES = Path(__file__).parent
PRODUCT = ("client/", "node/", "raft/", "sched/", "wal/")
GUARANTEES = frozenset(
    re.findall(r"^- \*\*(I\d+),", (ROOT / "docs/guarantees.md").read_text(), re.MULTILINE)
)
#: A promise is a guarantee, or else the page of the manual that describes the behavior.
PROMISES = GUARANTEES | {f"docs/{page.name}" for page in ROOT.glob("docs/*.md")}
BUDGET_MAX_S = 60


class TableError(Exception):
    """A mutant's row is invalid or no longer matches the source."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug and the tests that must catch it."""

    name: str
    #: A one-sentence description.
    bug: str
    #: The one of `PROMISES` that the bug violates.
    promise: str
    #: The file to patch, relative to the repository root.
    file: str
    old: str
    new: str
    #: The pytest arguments of the cheapest selection that must fail.
    check: str
    #: The time limit of the check.
    budget_s: int

    @classmethod
    def of_row(cls, name: str, row: dict[str, Any]) -> Self:
        """Build a mutant from a table row.

        Raises:
            TableError: a field is missing, unknown or out of bounds.
        """
        known = {field.name for field in fields(cls)} - {"name"}
        if row.keys() != known:
            raise TableError(f"{name}: expected the fields {sorted(known)}, got {sorted(row)}")
        mutant = cls(name, **row)
        if mutant.promise not in PROMISES:
            raise TableError(f"{name}: {mutant.promise!r} is not a known guarantee or page")
        if not mutant.file.startswith(PRODUCT):
            raise TableError(f"{name}: {mutant.file} is not a product file")
        if not 0 < mutant.budget_s <= BUDGET_MAX_S:
            raise TableError(f"{name}: budget_s must be from 1 to {BUDGET_MAX_S}")
        return mutant

    @property
    def selection(self) -> tuple[str, ...]:
        """The `check` field split into pytest arguments."""
        return tuple(shlex.split(self.check))

    def mutated(self, root: Path) -> str:
        """Return the text of the file under `root` with the patch applied.

        Raises:
            TableError: `old` does not occur exactly once, or the result is not valid Python.
        """
        path = root / self.file
        if not path.exists():
            raise TableError(f"{self.name}: {self.file} does not exist")
        text = path.read_text()
        found = text.count(self.old)
        if found != 1:
            raise TableError(f"{self.name}: `old` occurs {found} times in {self.file}, not once")
        mutated = text.replace(self.old, self.new)
        try:
            compile(mutated, self.file, "exec")
        except SyntaxError as error:
            raise TableError(
                f"{self.name}: the patched file is not valid Python: {error}"
            ) from error
        if mutated == text:
            raise TableError(f"{self.name}: `old` and `new` are identical")
        return mutated


def read_table(path: Path) -> list[Mutant]:
    """Load the mutants of one table. Raise TableError if a row is invalid."""
    rows = tomllib.loads(path.read_text())
    return [Mutant.of_row(name, row) for name, row in rows.items()]


def all_mutants() -> list[Mutant]:
    """Load the mutants of all tables.

    Raises:
        TableError: a row is invalid, or two rows have the same name.
    """
    mutants = [mutant for path in sorted(TABLES.glob("*.toml")) for mutant in read_table(path)]
    names = [mutant.name for mutant in mutants]
    twice = {name for name in names if names.count(name) > 1}
    if twice:
        raise TableError(f"duplicate mutant names: {', '.join(sorted(twice))}")
    return mutants
