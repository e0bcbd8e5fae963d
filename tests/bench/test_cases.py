"""Running benchmark cases, and recording and formatting their results."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from bench import cells, figures, libraries, ratios
from bench.case import Case, Figures, Piece, Result, Run, Table, empty_table, run_piece
from bench.document import PERFORMANCE, README, markdown, pages, replaced
from bench.errors import BenchError
from bench.lab import Lab
from bench.machine import Machine
from bench.measuring import Options, measure, select
from bench.pieces.mixed import passed_over_s
from bench.record import Record, read_record, write_record


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Lab]:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with Lab() as lab:
        yield lab


def table(piece: str = "publish", baseline: str | None = None, **cases: list[float]) -> Table:
    """Build a table from each case's events/s values."""
    results = [
        Result(name, [Run({"events/s": value, "hidden": 1}, 0.1, 0.2, 1.5) for value in values])
        for name, values in cases.items()
    ]
    machine = Machine(2, "3.11", "Linux")
    return Table(piece, "Publish", ["events/s"], baseline, machine, "2026-01-02 03:04", results)


def measured(lab, piece, runs):
    found = empty_table(piece, "2026-01-02 03:04", "abc1234")
    run_piece(lab, piece, found, runs, lambda _: None)
    return found


def test_missing_events_fail_the_case_but_keep_its_figures(lab):
    found = measured(lab, Piece("p", "T", [Case("a", lambda _: {"missing": 3, "early": 0})]), 1)
    assert found.results[0].failures == ["3 missing"]
    text = markdown(Record([found]))
    assert "| a | 3 | 0 |" in text
    assert "commit abc1234" in text


@pytest.mark.long
def test_finished_runs_are_saved_before_the_next_one_starts(tmp_path):
    path = tmp_path / "found.json"
    case = Case("a", lambda _: {"saved": len(read_record(path).tables)})
    options = Options(2, (), path, record=False, data=None, fill_only=False)
    assert measure([Piece("p", "T", [case])], "bench", options) == 0
    runs = read_record(path).tables[0].results[0].runs
    assert [run.figures["saved"] for run in runs] == [0, 1]


def test_cases_are_selected_by_a_part_of_their_name():
    warm = Case("warm", lambda _: {})
    cold = Case("cold", lambda _: {})
    pieces = [Piece(name, "T", [warm, cold]) for name in "ab"]
    assert select(pieces, ["b: co"]) == [Piece("b", "T", [cold])]
    with pytest.raises(BenchError, match="a: warm"):
        select(pieces, ["cold", "hot"])


@pytest.mark.long
def test_cases_are_run_in_rounds(lab: Lab) -> None:
    order: list[str] = []

    def case(name: str) -> Case:
        def measure(_: Lab) -> Figures:
            order.append(name)
            return {"x": len(order)}

        return Case(name, measure)

    found = measured(lab, Piece("piece", "Title", [case("a"), case("b")]), 2)
    assert order == ["a", "b", "a", "b"]
    assert [[run.figures["x"] for run in result.runs] for result in found.results] == [
        [1, 3],
        [2, 4],
    ]
    assert not found.failed()


@pytest.mark.long
def test_a_failing_case_stops_after_two_tries_and_others_continue(lab: Lab) -> None:
    tried: list[int] = []

    def fail(_: Lab) -> Figures:
        tried.append(1)
        raise BenchError("an event came twice")

    cases = [Case("bad", fail), Case("good", lambda _: {"x": 1})]
    found = measured(lab, Piece("piece", "Title", cases), 3)
    assert len(tried) == 2
    assert found.results[0].failures == ["an event came twice"] * 2
    assert len(found.results[1].runs) == 3
    assert found.failed()


def test_a_cell_is_the_median_with_the_lowest_and_the_highest() -> None:
    assert cells.summary([3.0, 1.0, 2.0], " ") == "2 (1 … 3)"
    assert cells.summary([1234.5], " ") == "1,234"
    assert cells.summary([], " ") == ""


def test_ratio_compares_medians_with_the_baseline() -> None:
    found = table(baseline="ours", ours=[10, 20, 30], theirs=[5, 5, 50])
    assert [cells.ratio(found, result) for result in found.results] == ["", "0.25"]
    alone = table(baseline="ours", theirs=[5])
    assert cells.ratio(alone, alone.results[0]) == ""


def test_only_selected_columns_are_shown() -> None:
    assert cells.columns(table(a=[1])) == ["events/s"]


def test_a_record_round_trips(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "record.json"
    record = Record([table(a=[1, 2]), table("drain", b=[3])])
    write_record(path, record)
    assert read_record(path) == record
    assert read_record(tmp_path / "none.json") == Record()


def test_an_invalid_results_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "other.json"
    path.write_text('{"tables": 3}')
    with pytest.raises(BenchError, match=r"other\.json"):
        read_record(path)


def test_measuring_a_piece_again_replaces_its_table_only() -> None:
    old = Record([table(a=[1]), table("drain", a=[2])])
    new = old.renewed([table(a=[9]), table("burst", a=[3])])
    assert [(one.piece, one.results[0].runs[0].figures["events/s"]) for one in new.tables] == [
        ("publish", 9),
        ("burst", 3),
        ("drain", 2),
    ]


def test_only_text_between_the_markers_is_replaced() -> None:
    before = "a\n<!-- measured: bench -->\nold\n<!-- end: bench -->\nz\n"
    once = replaced(before, "bench", "new\n")
    assert once == "a\n<!-- measured: bench -->\n\nnew\n\n<!-- end: bench -->\nz\n"
    assert replaced(once, "bench", "new\n") == once


def test_the_generated_pages_match_the_records() -> None:
    stale = [path.name for path, text in pages().items() if path.read_text() != text]
    assert stale == [], "run python -m bench pages"
    assert figures.UNMEASURED not in README.read_text()
    assert figures.UNMEASURED not in PERFORMANCE.read_text()


def test_the_readme_quotes_medians_and_marks_missing_figures() -> None:
    rates = {"ChronosDB": [1000, 17_572, 90_000], "Redis": [5]}
    records = {"bench": Record(), "peers": Record([table("sustained", None, **rates)])}
    text = figures.table(figures.README_ROWS, records)
    assert "| 17,600/s | (not measured)/s |" in text


def test_the_comparison_shows_the_better_of_a_librarys_two_results_for_each_figure() -> None:
    def result(case, rate, time_ms):
        found = {row.figure: time_ms for row in libraries.ROWS} | {"jobs/s": rate}
        return Result(case, [Run(found, 0.1, 0.2, 1.5)])

    jobs = table("jobs")
    jobs.results.append(result("ChronosDB", 900, 30))
    jobs.results.append(result("Oban", 2000, 700))
    jobs.results.append(result("Oban, tuned", 1500, 20))
    text = libraries.table(Record([jobs]))
    assert "| Work | ChronosDB | Oban |" in text
    assert "| Run a backlog | 900/s | 2,000/s |" in text
    assert "| Lateness p99 | 30 ms | 20 ms |" in text


def test_a_ratio_divides_our_median_by_theirs_and_is_empty_without_both() -> None:
    rates = {"ChronosDB": [1000, 3000, 90_000], "Redis": [2000], "NATS": [9000]}
    text = ratios.tables(Record([table("connections", None, **rates)]))
    assert "| Single publishes on 64 connections | 1.5 |  | 0.33 |" in text
    assert "| Scattered drain |  |  |  |" in text


def test_a_document_without_markers_is_rejected() -> None:
    with pytest.raises(BenchError, match="no markers"):
        replaced("no marks here", "bench", "new")


def test_markdown_shows_date_machine_figures_and_failures() -> None:
    found = table(baseline="ours", ours=[10, 20, 30], theirs=[5], broken=[])
    found.results[2].failures.append("it did not start")
    text = markdown(Record([found]))
    where = "2 CPUs, shared by node and clients; Python 3.11; Linux"
    assert text.splitlines() == [
        f"**Publish** (0 to 3 runs each, 2026-01-02 03:04 UTC, {where})",
        "",
        "|  | events/s | ratio | fdatasync ms | load |",
        "| --- | ---: | ---: | ---: | ---: |",
        "| ours | 20 (10 … 30) |  | 0.1 → 0.2 | 1.5 |",
        "| theirs | 5 | 0.25 | 0.1 → 0.2 | 1.5 |",
        "",
        "broken failed: it did not start",
    ]


def test_a_job_is_passed_over_from_the_first_start_of_a_later_one() -> None:
    assert passed_over_s({0: 1, 1: 9, 2: 4, 3: 3, 4: 5}) == [0, 0, 1, 6, 0]
