"""A case is one thing to measure.

Cases are run in rounds, so that a slow minute of the machine falls on all of them and not on one.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from bench.dataset import Shape
from bench.disk import fdatasync_ms
from bench.errors import BenchError
from bench.lab import Lab
from bench.machine import Machine, this_machine
from bench.receiving import VIOLATIONS

#: Name with unit → value.
Figures: TypeAlias = Mapping[str, float]

#: A case that failed so often is not tried again: what cannot work should not take all night.
FAILURES_MAX: Final = 2


@dataclass(frozen=True, slots=True)
class Case:
    """`measure` takes the figures once, with nodes and clients of its own."""

    name: str
    measure: Callable[[Lab], Figures]
    #: The dataset that `measure` opens, so that it can be filled in advance.
    shape: Shape | None = None


@dataclass(frozen=True, slots=True)
class Piece:
    """Cases that belong in one table."""

    name: str
    title: str
    cases: Sequence[Case]
    #: How often each case is measured unless told otherwise.
    runs: int = 3
    #: The figures that people see, in this order; the others are for plots. Empty: all of them.
    columns: Sequence[str] = ()
    #: The case that the first figure of the others is divided by, if that means something.
    baseline: str | None = None
    #: Whether a missing, repeated or early event fails the case. For peers it is only a figure.
    strict: bool = True


@dataclass(frozen=True, slots=True)
class Run:
    """One measurement, and how the machine was."""

    figures: Figures
    fdatasync_before_ms: float
    fdatasync_after_ms: float
    #: Processes that wanted a CPU in the last minute, on average; those of the bench among them.
    load_average: float


@dataclass(frozen=True, slots=True)
class Result:
    """All runs of one case, and what was said about those that failed."""

    case: str
    runs: list[Run] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Table:
    """What was found out about a piece: all that reports and plots need."""

    piece: str
    title: str
    columns: list[str]
    baseline: str | None
    machine: Machine
    #: When the command began, UTC, to the minute.
    began: str
    results: list[Result]
    commit: str = ""

    def failed(self) -> bool:
        """Whether a case has no figures, or a run broke a promise."""
        return any(result.failures or not result.runs for result in self.results)


def empty_table(piece: Piece, began: str, commit: str) -> Table:
    """Return the table of a piece before its first run."""
    results = [Result(case.name) for case in piece.cases]
    columns, machine = list(piece.columns), this_machine()
    return Table(piece.name, piece.title, columns, piece.baseline, machine, began, results, commit)


def run_piece(
    lab: Lab, piece: Piece, table: Table, runs: int, progress: Callable[[str], object]
) -> None:
    """Add `runs` runs of every case to `table`; call `progress` before each."""
    assert runs > 0, "a median of nothing"
    for number in range(1, runs + 1):
        for case, result in zip(piece.cases, table.results, strict=True):
            if len(result.failures) < FAILURES_MAX:
                progress(f"{piece.name}: run {number} of {runs}: {case.name}")
                _run(lab, case, result, strict=piece.strict)


def _run(lab: Lab, case: Case, result: Result, *, strict: bool) -> None:
    before_ms = fdatasync_ms(lab.directory)
    try:
        figures = case.measure(lab)
    except (BenchError, OSError) as error:
        result.failures.append(str(error) or type(error).__name__)
    else:
        after_ms = fdatasync_ms(lab.directory)
        result.runs.append(Run(figures, before_ms, after_ms, os.getloadavg()[0]))
        broken = [f"{figures[name]:,.0f} {name}" for name in VIOLATIONS if figures.get(name)]
        if strict and broken:
            result.failures.append(", ".join(broken))
