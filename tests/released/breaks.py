"""The deliberate breaks of `breaks.toml`."""

from collections.abc import Iterable
from functools import cache
from pathlib import Path

import msgspec

_HERE = Path(__file__).parent
#: The listed differences that this process has found.
met: set[str] = set()


class Break(msgspec.Struct, forbid_unknown_fields=True):
    """One entry. The file's header describes the fields."""

    step: str
    surface: tuple[str, ...] = ()
    typescript: tuple[str, ...] = ()
    edits: tuple[tuple[str, str], ...] = ()


@cache
def listed() -> dict[str, Break]:
    return msgspec.toml.decode((_HERE / "breaks.toml").read_text(), type=dict[str, Break])


def unlisted(differences: Iterable[str]) -> list[str]:
    """Return the differences that no entry explains, and note the others."""
    known = {line for one in listed().values() for line in (*one.surface, *one.typescript)}
    found = list(differences)
    met.update(known.intersection(found))
    return [line for line in found if line not in known]


def upgraded(program: Path) -> str:
    """Return a released program after the upgrade steps."""
    text = program.read_text()
    for one in listed().values():
        for old, new in one.edits:
            text = text.replace(old, new)
    return text


def faults(release: Path, parts: Iterable[str], found: set[str]) -> list[str]:
    """Return what is wrong with the list itself, after these parts have `found` differences."""
    changelog = (_HERE.parents[1] / "CHANGELOG.md").read_text()
    newest = " ".join(changelog.split("\n## ")[1].split())
    programs = "".join(path.read_text() for path in release.glob("program.*"))
    problems = []
    for name, one in listed().items():
        lines = {"surface": one.surface, "typescript": one.typescript}
        gone = [line for part in parts for line in lines.get(part, ()) if line not in found]
        problems += [f"{name} no longer differs: {line}" for line in gone]
        problems += [f"{name}: no program has {old}" for old, _ in one.edits if old not in programs]
        if not (one.surface or one.typescript or one.edits):
            problems.append(f"{name} lists no difference")
        if not one.step.strip() or " ".join(one.step.split()) not in newest:
            problems.append(f"{name}: the changelog's newest version lacks the step: {one.step}")
    return problems
