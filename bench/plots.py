"""Plots of lateness distributions and of throughput by batch size."""

import importlib.util
import re
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.case import Result, Table
from bench.cells import values
from bench.errors import BenchError
from bench.record import Record

_PERCENTILE: Final = re.compile(r"p([\d.]+) ms")
#: A fixed salt makes the SVG files reproducible.
_STYLE: Final = {"svg.hashsalt": "chronosdb", "font.size": 9, "axes.grid": True, "grid.alpha": 0.3}
_INCHES: Final = (7.0, 4.0)
#: The percentile ticks of a distribution plot.
_MARKS: Final = (50, 90, 99, 99.9, 99.99)


class Point(NamedTuple):
    """The median of all runs at x, with the lowest and the highest."""

    x: float
    y: float
    low: float
    high: float


@dataclass(frozen=True, slots=True)
class Plot:
    """A log-log plot with labelled lines."""

    name: str
    title: str
    x: str
    y: str
    lines: Mapping[str, Sequence[Point]]
    #: x is 1 / (1 - share): each step to the right is one more nine.
    is_distribution: bool = False


def draw(record: Record, section: str, directory: Path) -> list[Path]:
    """Write the plots for which the record has data, and return their paths.

    Raises:
        BenchError: matplotlib is not installed.
    """
    if importlib.util.find_spec("matplotlib") is None:
        raise BenchError("plots need matplotlib: pip install matplotlib, or make docs")
    directory.mkdir(parents=True, exist_ok=True)
    return [
        _write(directory / f"{section}-{plot.name}.svg", plot)
        for plot in plots(record)
        # A logarithmic axis needs at least one positive value.
        if any(point.y > 0 for line in plot.lines.values() for point in line)
    ]


def plots(record: Record) -> Iterator[Plot]:
    """Yield each plot for which the record has data."""
    for table in record.tables:
        if table.piece.startswith("lateness"):
            yield _distribution(table)
    if (published := record.table("publish")) and len(published.results) > 1:
        yield _throughput(_by_callers(published))
    if contestants := _by_contestant(record):
        yield _throughput(contestants)


def _distribution(table: Table) -> Plot:
    """Build a percentile plot with one line per case."""
    lines = {result.case: _quantiles(result) for result in table.results if result.runs}
    name = table.piece.replace(" ", "-")
    return Plot(
        name,
        table.title,
        "share of events that were received within",
        "ms",
        lines,
        is_distribution=True,
    )


def _quantiles(result: Result) -> list[Point]:
    found = [
        (float(match[1]), name)
        for name in result.runs[0].figures
        if (match := _PERCENTILE.fullmatch(name))
    ]
    return [_point(result, name, 100 / (100 - percent)) for percent, name in sorted(found)]


def _throughput(lines: Mapping[str, Sequence[Point]]) -> Plot:
    return Plot("publish", "publish", "events in a batch", "events/s", lines)


def _by_callers(table: Table) -> Mapping[str, Sequence[Point]]:
    lines: dict[str, list[Point]] = {}
    for result in table.results:
        if result.runs:
            figures = result.runs[0].figures
            line = lines.setdefault(f"{figures['callers']:.0f} in flight", [])
            line.append(_point(result, "events/s", figures["events per batch"]))
    return {name: sorted(line) for name, line in lines.items()}


def _by_contestant(record: Record) -> Mapping[str, Sequence[Point]]:
    lines: dict[str, list[Point]] = {}
    for table in record.tables:
        if match := re.fullmatch(r"publish (\d+)", table.piece):
            for result in table.results:
                if result.runs:
                    point = _point(result, "events/s", float(match[1]))
                    lines.setdefault(result.case, []).append(point)
    return {name: sorted(line) for name, line in lines.items()}


def _point(result: Result, name: str, x: float) -> Point:
    found = values(result, name)
    return Point(x, statistics.median(found), min(found), max(found))


def _write(path: Path, plot: Plot) -> Path:
    import matplotlib as mpl  # noqa: PLC0415 - optional dependency

    mpl.use("svg")
    from matplotlib import pyplot as plt  # noqa: PLC0415 - after `use`

    with mpl.rc_context(_STYLE):
        figure, axes = plt.subplots(figsize=_INCHES, layout="constrained")
        for label, points in plot.lines.items():
            x = [point.x for point in points]
            (line,) = axes.plot(x, [point.y for point in points], marker=".", label=label)
            low, high = [point.low for point in points], [point.high for point in points]
            axes.fill_between(x, low, high, color=line.get_color(), alpha=0.15, linewidth=0)
        _label(axes, plot)
        figure.savefig(path, metadata={"Date": None})
        plt.close(figure)
    return path


def _label(axes: Any, plot: Plot) -> None:
    axes.set(title=plot.title, xlabel=plot.x, ylabel=plot.y, xscale="log", yscale="log")
    axes.title.set(fontsize=9, wrap=True)
    if plot.is_distribution:
        axes.set_xticks([100 / (100 - mark) for mark in _MARKS], [f"{mark:g} %" for mark in _MARKS])
    axes.legend()
