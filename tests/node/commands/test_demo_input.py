"""The demo's input: timestamp parsing, the made-up shop and time scaling."""

import datetime as dt
import gzip
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.node.commands.demo.sources import Entry, NoInput, parse_log, read_file
from chronosdb.node.commands.demo.timetable import Timetable, busiest_window
from chronosdb.node.commands.demo.workload import shop_entries

NOON_MS = int(dt.datetime(2026, 1, 31, 12, tzinfo=dt.UTC).timestamp() * 1000)


def at(*seconds: int) -> list[Entry]:
    """Build one entry at each of the given seconds."""
    return [Entry(f"log:{n}", s * 1000, "") for n, s in enumerate(seconds)]


@pytest.mark.parametrize(
    ("line", "after_noon_ms"),
    [
        ("2026-01-31T12:00:00Z INFO started", 0),
        ("2026-01-31T12:00:01.250+00:00 INFO started", 1250),
        ("[2026-01-31T13:00:00+0100] [ALPM] installed zlib", 0),
        ("2026-01-31 14:00:00,5 +02:00 WARN", 500),
        ('10.0.0.1 - - [31/Jan/2026:12:00:02 +0000] "GET / HTTP/1.1" 200', 2000),
    ],
)
def test_common_timestamp_formats_are_parsed(line: str, after_noon_ms: int) -> None:
    [entry] = parse_log("log", line)
    assert entry.recorded_ms - NOON_MS == after_noon_ms
    assert entry.text == line


def test_a_time_without_a_zone_is_local() -> None:
    [entry] = parse_log("dpkg.log", "2026-01-31 12:00:00 status installed zlib1g:amd64")
    local = dt.datetime(2026, 1, 31, 12).astimezone()
    assert entry.recorded_ms == local.timestamp() * 1000


def test_lines_without_a_valid_timestamp_continue_the_previous_record() -> None:
    text = "headline\nStart-Date: 2026-01-31 12:00:00Z\nInstall: zlib\n\n2026-02-31 12:00:00Z no\n"
    [entry] = parse_log("history.log", text)
    assert entry.id == "history.log:2"
    assert entry.recorded_ms == NOON_MS
    assert entry.text.splitlines()[1:] == ["Install: zlib", "2026-02-31 12:00:00Z no"]


def test_a_compressed_log_is_read_in_order_of_time(tmp_path: Path) -> None:
    path = tmp_path / "access.log.gz"
    path.write_bytes(gzip.compress(b"2026-01-02 08:00:00 b\n2026-01-01 08:00:00 a\n"))
    assert [entry.text[-1] for entry in read_file(path)] == ["a", "b"]
    path.write_bytes(path.read_bytes()[:-9])
    with pytest.raises(NoInput):
        read_file(path)


def test_the_shop_has_distinct_events_in_order_with_every_twist() -> None:
    entries = shop_entries(30)
    assert len({entry.id for entry in entries}) == 30
    assert entries == sorted(entries, key=lambda entry: entry.recorded_ms)
    twists = {(e.text.split()[0], e.twist.kind) for e in entries if e.twist}
    assert twists == {("reminder", "cancel"), ("auction", "extend"), ("payment", "fail")}


def test_long_and_non_ascii_file_names_give_valid_ids(tmp_path: Path) -> None:
    path = tmp_path / f"{'ü' * 120}.log"
    path.write_text("2026-01-31 12:00:00 a\n2026-01-31 12:00:01 b\n")
    assert [entry.id for entry in read_file(path)] == [f"{'?' * 56}.log:{n}" for n in (1, 2)]


def test_missing_input_errors_state_the_remedy(tmp_path: Path) -> None:
    (tmp_path / "poem").write_text("no time\nno time at all\n")
    with pytest.raises(NoInput, match="poem needs at least two lines"):
        read_file(tmp_path / "poem")


def test_the_busiest_window_is_selected() -> None:
    month = 30 * 86_400
    entries = at(0, month, *range(2 * month, 2 * month + 60), 3 * month)
    assert [e.recorded_ms // 1000 for e in busiest_window(entries, 1000)] == list(
        range(2 * month, 2 * month + 60)
    )


def test_the_window_respects_the_limit() -> None:
    assert len(busiest_window(at(*range(500)), 100)) == 100


@pytest.mark.long
@given(st.lists(st.integers(0, 10**9), min_size=1, max_size=50), st.integers(1, 100_000))
def test_due_times_keep_the_relative_spacing(times_ms: list[int], span_ms: int) -> None:
    entries = [Entry(str(n), time, "") for n, time in enumerate(sorted(times_ms))]
    table = Timetable(entries, NOON_MS, span_ms)
    first = entries[0].recorded_ms
    whole = table.recorded_ms
    for entry, due_ms in zip(entries, table.due_ms, strict=True):
        share = (entry.recorded_ms - first) / whole if whole else 0
        assert abs(due_ms - NOON_MS - share * span_ms) <= 1
