"""Formatting of result table cells."""

import statistics
from collections.abc import Sequence

from bench.case import Result, Table


def columns(table: Table) -> list[str]:
    """Return the names of the figures to show."""
    if table.columns:
        return table.columns
    runs = [run for result in table.results for run in result.runs]
    return list(dict.fromkeys(name for run in runs for name in run.figures))


def values(result: Result, name: str) -> list[float]:
    """Return the value of one figure in each run."""
    return [run.figures[name] for run in result.runs if name in run.figures]


def median(table: Table, case: str | None, name: str) -> float | None:
    """Return the median of one figure of a case, or None if it was not measured."""
    numbers = [number for one in table.results if one.case == case for number in values(one, name)]
    return statistics.median(numbers) if numbers else None


def summary(numbers: Sequence[float], between: str) -> str:
    """Format the median, followed by `between` and the range if the values differ."""
    if not numbers:
        return ""
    middle = shown(statistics.median(numbers))
    if min(numbers) == max(numbers):
        return middle
    return f"{middle}{between}({shown(min(numbers))} … {shown(max(numbers))})"


def ratio(table: Table, result: Result) -> str:
    """Format the first figure as a ratio to the baseline's; empty for the baseline itself."""
    first = columns(table)[0]
    base, own = (median(table, case, first) for case in (table.baseline, result.case))
    if own is None or not base or result.case == table.baseline:
        return ""
    return shown(own / base)


def disk(result: Result) -> str:
    """Format the median fdatasync latency before and after the runs, in ms."""
    before_ms = statistics.median(run.fdatasync_before_ms for run in result.runs)
    after_ms = statistics.median(run.fdatasync_after_ms for run in result.runs)
    return f"{shown(before_ms)} → {shown(after_ms)}"


def load(result: Result) -> str:
    """Format the median load average."""
    return f"{statistics.median(run.load_average for run in result.runs):.1f}"


def runs(table: Table) -> str:
    """Format the number of runs per case."""
    counts = [len(result.runs) for result in table.results]
    low, high = min(counts), max(counts)
    plural = "" if high == 1 else "s"
    return f"{high} run{plural} each" if low == high else f"{low} to {high} runs each"


def shown(value: float) -> str:
    """Format a value with three significant digits, or as an integer from 100 up."""
    if value == 0:
        return "0"
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}"
