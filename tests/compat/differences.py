"""Loads `differences.toml`: the released tests that may fail on this checkout."""

from pathlib import Path
from typing import Annotated, Literal

import click
import msgspec


class Edit(msgspec.Struct, forbid_unknown_fields=True):
    """A change to a released test's helper, without which its tests could not run."""

    file: str
    old: str
    new: str

    def apply(self, tree: Path) -> None:
        text = (tree / self.file).read_text()
        if self.old not in text:
            raise click.ClickException(f"differences.toml: {self.file} has no {self.old!r}")
        (tree / self.file).write_text(text.replace(self.old, self.new))


class Difference(msgspec.Struct, forbid_unknown_fields=True):
    """One entry. The file's header describes the fields."""

    kind: Literal[
        "private name", "corrected result", "addition", "older release", "deliberate break"
    ]
    reason: Annotated[str, msgspec.Meta(min_length=1)]
    tests: tuple[str, ...] = ()
    edits: tuple[Edit, ...] = ()
    suites: tuple[Literal["programs", "client"], ...] = ("programs",)


def differences(suite: str) -> list[Difference]:
    """Return the entries that apply to one run."""
    text = Path(__file__).with_suffix(".toml").read_text()
    entries = msgspec.toml.decode(text, type=dict[str, Difference]).values()
    return [entry for entry in entries if suite in entry.suites]
