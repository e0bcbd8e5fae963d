"""Benchmark cases, their results and the loop that runs them.

Cases run round-robin, so that a slow period of the machine affects all of them equally.
"""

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

#: A case is not run again after this many failures.
FAILURES_MAX: Final = 2


@dataclass(frozen=True, slots=True)
class Case:
    """One benchmark scenario. `measure` runs it once, with its own nodes and clients."""

    name: str
    measure: Callable[[Lab], Figures]
    #: The dataset that `measure` opens, so that it can be filled in advance.
    shape: Shape | None = None


@dataclass(frozen=True, slots=True)
class Piece:
    """A group of cases reported in one table."""

    name: str
    title: str
    cases: Sequence[Case]
    #: The default number of runs per case.
    runs: int = 3
    #: The figures shown in the table, in order (empty: all). The others are used by plots.
    columns: Sequence[str] = ()
    #: The case against which the ratio of the first figure is computed, if any.
    baseline: str | None = None
    #: Whether a missing, repeated or early event fails the case. For peers it is only a figure.
    strict: bool = True


@dataclass(frozen=True, slots=True)
class Run:
    """The figures of one run, with the disk latency and load at the time."""

    figures: Figures
    fdatasync_before_ms: float
    fdatasync_after_ms: float
    #: The one-minute load average, including the benchmark's own processes.
    load_average: float


@dataclass(frozen=True, slots=True)
class Result:
    """The runs and failure messages of one case."""

    case: str
    runs: list[Run] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Table:
    """The results of a piece, as used by reports and plots."""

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
        """Return whether any case failed or has no runs."""
        return any(result.failures or not result.runs for result in self.results)


def empty_table(piece: Piece, began: str, commit: str) -> Table:
    """Return the table of a piece before its first run."""
    results = [Result(case.name) for case in piece.cases]
    columns = list(piece.columns)
    machine = this_machine()
    return Table(piece.name, piece.title, columns, piece.baseline, machine, began, results, commit)


def run_piece(
    lab: Lab, piece: Piece, table: Table, runs: int, progress: Callable[[str], object]
) -> None:
    """Add `runs` runs of every case to `table`; call `progress` before each."""
    assert runs > 0, "runs must be positive"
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
