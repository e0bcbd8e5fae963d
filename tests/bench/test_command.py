"""`python -m bench`: its options, and one real measurement."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from bench import headline
from bench.cli import PIECES, main
from bench.document import MEASURED
from bench.record import read_record
from tests.tidy.doc_runner import steps
from tests.tidy.repository import read


@pytest.mark.parametrize("piece", [*PIECES, "peers", "plot", "headline", "record"])
def test_every_command_has_help(piece: str) -> None:
    result = CliRunner().invoke(main, [piece, "--help"])
    assert result.exit_code == 0, result.output
    assert "Usage" in result.output


def test_fill_only_refuses_a_piece_whose_dataset_it_cannot_fill(tmp_path):
    result = CliRunner().invoke(main, ["year", "--data", str(tmp_path), "--fill-only"])
    assert result.exit_code == 1
    assert "nothing to fill" in result.output


def test_case_names_are_unique_within_a_piece() -> None:
    for build in PIECES.values():
        names = [case.name for case in build().cases]
        assert names
        assert len(set(names)) == len(names)


@pytest.mark.long
def test_a_piece_runs_on_a_real_node_and_writes_json(tmp_path: Path) -> None:
    path = tmp_path / "found.json"
    options = ["--events", "1000", "--batch", "100", "--callers", "1", "--runs", "1"]
    result = CliRunner().invoke(main, ["publish", *options, "--json", str(path)])
    assert result.exit_code == 0, result.output
    found = read_record(path).table("publish")
    assert found is not None
    assert all(result.runs[0].figures["events/s"] > 0 for result in found.results)


SMALL_RUNS = [
    ("production --rate 50 --seconds 1 --topics 2 --case 10/s", "late p99 ms"),
    ("machines --count 2 --rate 20 --seconds 1", "idle CPU % per process"),
    ("overload --seconds 1 --case kept", "capacity/s"),
    ("entrances --seconds 1 --callers 2", "events/s"),
    ("entrances --seconds 1 --callers 2 --nodes 3 --secure --work http-job", "events/s"),
    ("failover --case also", "serving s"),
    ("pause --case stop", "pause s"),
    ("results --events 1000", "results/s"),
    ("year --events 2000 --seconds 1", "received"),
    ("split --events 1000 --case split", "short job max s"),
    ("fleet --count 100", "publish max ms"),
    ("limits --percent 1", "start s"),
    ("celery --events 1000 --case ChronosDB", "tasks/s"),
    ("jobs --events 1000 --seconds 1 --case ChronosDB", "jobs/s"),
    ("mixed --events 1000 --seconds 1 --case ChronosDB", "all started after s"),
    ("buffers --events 2000 --seconds 1 --case credits", "jobs/s"),
    ("dashboard --count 1000 --rate 50 --seconds 4", "p99 ratio"),
]


def test_every_piece_is_run_by_a_test_or_for_a_release():
    tested = {"publish", "lateness", *(command.split()[0] for command, _ in SMALL_RUNS)}
    recorded = {piece.name for piece in headline.pieces()}
    compared = set(re.findall(r"-m bench (\w+)", read("Makefile")))
    assert set(PIECES) - tested - recorded - compared == set()


@pytest.mark.soak
@pytest.mark.parametrize(("command", "figure"), SMALL_RUNS)
def test_the_long_pieces_run_at_a_small_size(tmp_path: Path, command: str, figure: str) -> None:
    path = tmp_path / "found.json"
    result = CliRunner().invoke(main, [*command.split(), "--runs", "1", "--json", str(path)])
    assert result.exit_code == 0, result.output
    [table] = read_record(path).tables
    assert all(result.runs[0].figures[figure] > 0 for result in table.results)


@pytest.mark.soak
def test_the_example_of_the_readme_prints_its_columns() -> None:
    example = next(steps(read("bench/README.md")))
    arguments = example.body.removeprefix("python -m bench ").split()
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 0, result.output
    assert _column_names(result.output) == _column_names(example.output)


def _column_names(output: str) -> list[str]:
    [heading] = [line for line in output.splitlines() if line.startswith("┃")]
    return [name.strip() for name in heading.split("┃")]


def test_make_bench_records_exactly_the_published_tables():
    tables = read_record(MEASURED / "bench.json").tables
    published = {(table.piece, result.case) for table in tables for result in table.results}
    measured = {(piece.name, case.name) for piece in headline.pieces() for case in piece.cases}
    assert measured <= published
    # Those cases exist only where PostgreSQL is installed.
    assert [case for _, case in published - measured if "PostgreSQL" not in case] == []


@pytest.mark.soak
def test_a_kept_dataset_is_drained_without_waiting_for_its_due_times(tmp_path):
    data = tmp_path / "data"
    path = tmp_path / "found.json"
    command = ["drain", "--events", "2000", "--case", "cold", "--runs", "1", "--data", str(data)]
    result = CliRunner().invoke(main, [*command, "--json", str(path)])
    assert result.exit_code == 0, result.output
    assert read_record(path).tables[0].results[0].runs[0].figures["events/s"] > 0
    assert len(list(data.glob("*/manifest.json"))) == 1
