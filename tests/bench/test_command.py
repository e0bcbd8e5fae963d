"""`python -m bench`: its options, and one real measurement."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from bench import headline
from bench.cli import PIECES, main
from bench.record import read_record
from tests.tidy.doc_runner import steps
from tests.tidy.repository import read

needs_redis = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")


@pytest.mark.parametrize("piece", [*PIECES, "peers", "plot", "all", "headline", "record"])
def test_every_command_has_help(piece: str) -> None:
    result = CliRunner().invoke(main, [piece, "--help"])
    assert result.exit_code == 0, result.output
    assert "Usage" in result.output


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


@pytest.mark.soak
@pytest.mark.parametrize(
    ("command", "figure"),
    [
        ("production --rate 50 --seconds 1 --topics 2 --case 10/s", "late p99 ms"),
        ("nodes --count 6 --rate 20 --seconds 1", "busiest CPU µs/event"),
        ("machines --count 2 --rate 20 --seconds 1", "idle CPU % per process"),
        ("http --events 1000 --count 2 --case kept", "busiest CPU µs/request"),
        ("failover --case also", "serving s"),
        ("catch-up --events 1000 --case local", "in sync s"),
        ("year --events 2000 --seconds 1", "received"),
        ("scale --count 8 --seconds 1", "transfer s"),
        ("rebalance --count 8 --members 1", "node restarted s"),
        ("split --events 1000 --case split", "short job max s"),
        ("connections --count 200 --seconds 1", "p99 ratio"),
        ("fleet --count 100", "publish max ms"),
        ("limits --percent 1", "start s"),
        ("churn --seconds 4", "end MB"),
        ("celery --events 1000 --case ChronosDB", "tasks/s"),
        ("revoke --case ChronosDB", "heard ms"),
        pytest.param("sends --events 1000", "ChronosDB / Redis", marks=needs_redis),
        ("jobs --events 1000 --seconds 1 --case ChronosDB", "jobs/s"),
        ("mixed --events 1000 --seconds 1 --case ChronosDB", "all started after s"),
        ("keys --count 1000", "cold ms"),
        ("webhooks --events 1000 --case drain", "calls/s"),
    ],
)
def test_the_long_pieces_run_at_a_small_size(tmp_path: Path, command: str, figure: str) -> None:
    path = tmp_path / "found.json"
    result = CliRunner().invoke(main, [*command.split(), "--runs", "1", "--json", str(path)])
    assert result.exit_code == 0, result.output
    [table] = read_record(path).tables
    assert all(result.runs[0].figures[figure] > 0 for result in table.results)


@pytest.mark.soak
def test_the_example_of_the_performance_page_prints_its_columns() -> None:
    example = next(steps(read("docs/performance.md")))
    arguments = example.body.removeprefix("python -m bench ").split()
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 0, result.output
    assert _column_names(result.output) == _column_names(example.output)


def _column_names(output: str) -> list[str]:
    [heading] = [line for line in output.splitlines() if line.startswith("┃")]
    return [name.strip() for name in heading.split("┃")]


def test_the_headline_fills_ten_million_events_only_once():
    shapes = [case.shape for piece in headline.pieces() for case in piece.cases if case.shape]
    large = [shape for shape in shapes if shape.count >= 10_000_000]
    assert large == [large[0]] * 2


@pytest.mark.soak
def test_a_kept_dataset_is_drained_without_waiting_for_its_due_times(tmp_path):
    data = tmp_path / "data"
    path = tmp_path / "found.json"
    command = ["drain", "--events", "2000", "--case", "cold", "--runs", "1", "--data", str(data)]
    result = CliRunner().invoke(main, [*command, "--json", str(path)])
    assert result.exit_code == 0, result.output
    assert read_record(path).tables[0].results[0].runs[0].figures["events/s"] > 0
    assert len(list(data.glob("*/manifest.json"))) == 1
