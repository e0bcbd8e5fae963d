"""Plot data and, if matplotlib is installed, rendering."""

from pathlib import Path

import pytest

from bench.case import Result, Run, Table
from bench.machine import Machine
from bench.plots import Plot, Point, draw, plots
from bench.record import Record


def table(piece: str, *cases: tuple[str, dict[str, float]]) -> Table:
    """Build a table with two runs per case: the given figures, and three times those."""
    results = [
        Result(name, [Run({key: n * figures[key] for key in figures}, 0.1, 0.1, 1) for n in (1, 3)])
        for name, figures in cases
    ]
    return Table(piece, piece, [], None, Machine(2, "3.11", "Linux"), "", results)


def only(*tables: Table) -> Plot:
    """Return the only plot that the tables produce."""
    (plot,) = plots(Record(list(tables)))
    return plot


def test_lateness_is_plotted_by_percentile() -> None:
    figures = {"p90 ms": 2.0, "p50 ms": 1.0, "max ms": 9.0, "early": 0.0}
    plot = only(table("lateness 1000", ("us", figures)))
    assert plot.is_distribution
    assert plot.lines == {"us": [Point(2, 2, 1, 3), Point(10, 4, 2, 6)]}


def test_throughput_is_plotted_by_batch_size_across_tables() -> None:
    plot = only(
        table("publish 1000", ("us", {"events/s": 10.0}), ("them", {"events/s": 5.0})),
        table("publish 1", ("us", {"events/s": 1.0})),
    )
    assert plot.lines == {
        "us": [Point(1, 2, 1, 3), Point(1000, 20, 10, 30)],
        "them": [Point(1000, 10, 5, 15)],
    }


def test_a_case_without_runs_is_not_drawn() -> None:
    failed = table("publish 1", ("us", {"events/s": 1.0}))
    failed.results.append(Result("them", [], ["did not start"]))
    assert list(only(failed).lines) == ["us"]


@pytest.mark.long
def test_plot_files_are_reproducible(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    record = Record([table("publish 1", ("us", {"events/s": 1.0}))])
    (first,) = draw(record, "peers", tmp_path / "a")
    (second,) = draw(record, "peers", tmp_path / "b")
    assert first.name == "peers-publish.svg"
    assert first.read_bytes() == second.read_bytes()


@pytest.mark.long
def test_plots_without_positive_values_are_skipped(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    failed = Table("lateness 1", "t", [], None, Machine(2, "3", "L"), "", [Result("us")])
    zero = table("publish 1", ("us", {"events/s": 0.0}))
    assert draw(Record([failed, zero]), "peers", tmp_path) == []
