"""`chronos publish --file` against a broker in memory: what becomes of each line."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chronosdb.client.cli.exits import Exit
from tests.client.cli.fake_broker import FakeBroker

Run = Callable[..., int]


def lines_file(tmp_path: Path, *lines: object) -> str:
    """A file of JSON lines; a str is a line as it is."""
    text = [line if isinstance(line, str) else json.dumps(line) for line in lines]
    path = tmp_path / "events.jsonl"
    path.write_text("".join(f"{line}\n" for line in text))
    return str(path)


def test_publish_a_file(
    chronos: Run, broker: FakeBroker, printed: Callable[[], Any], tmp_path: Path
) -> None:
    """One event a line, in order; blank lines are nothing; lines without an id get one."""
    path = lines_file(tmp_path, {"payload": "a", "id": "1"}, "", {"payload": "b", "at": 5})
    assert chronos("publish", "orders", "--file", path, "--json") is Exit.OK
    assert printed() == [{"topic": "orders", "published": 2, "duplicates": 0, "skipped": 0}]
    assert [event.payload for event in broker.published] == [b"a", b"b"]
    assert len(broker.published[1].message_id or "") == 32


def test_publish_from_stdin(
    chronos: Run, broker: FakeBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """--file - reads stdin, and the last line needs no line break."""
    stdin = io.TextIOWrapper(io.BytesIO(b'{"payload": "a"}\n{"payload": "b"}'))
    monkeypatch.setattr(sys, "stdin", stdin)
    assert chronos("publish", "orders", "--file", "-") is Exit.OK
    assert [event.payload for event in broker.published] == [b"a", b"b"]


def test_a_bad_line_stops_the_file_by_default(
    chronos: Run, broker: FakeBroker, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """What is before the line is stored, the line is named, nothing after it is sent."""
    path = lines_file(tmp_path, {"payload": "a"}, {"payload": 5}, {"payload": "c"})
    assert chronos("publish", "orders", "--file", path) is Exit.ERROR
    out, err = capsys.readouterr()
    assert out == "published 1 event to orders\n"
    assert err.startswith("error: line 2: Expected `str | null`, got `int` - at `$.payload`; mend")
    assert [event.payload for event in broker.published] == [b"a"]


def test_bad_lines_can_be_skipped(
    chronos: Run, broker: FakeBroker, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each skipped line is named, the others are stored, and the exit code still tells."""
    path = lines_file(tmp_path, {"payload": "a"}, "{", {"payload": "c"}, {"id": "d"})
    assert chronos("publish", "orders", "--file", path, "--on-error", "skip") is Exit.ERROR
    out, err = capsys.readouterr()
    assert out == "published 2 events to orders\n"
    assert [line.split(":")[0] for line in err.splitlines()] == ["line 2", "line 4", "error"]
    assert err.splitlines()[-1] == "error: 2 lines refused and skipped, as named above"
    assert [event.payload for event in broker.published] == [b"a", b"c"]


@pytest.mark.parametrize("policy", ["stop", "skip"])
def test_a_conflict_is_traced_to_its_line(
    policy: str,
    chronos: Run,
    broker: FakeBroker,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The node refuses the batch; the command finds the line in it."""
    chronos("publish", "orders", "taken", "--id", "7")
    path = lines_file(tmp_path, *({"payload": f"p{n}", "id": str(n)} for n in range(10)))
    code = chronos("publish", "orders", "--file", path, "--on-error", policy)
    assert code is (Exit.CONFLICT if policy == "stop" else Exit.ERROR)
    assert 'line 8: message id "7" is taken by other content' in capsys.readouterr().err
    assert len(broker.stored) == (8 if policy == "stop" else 10)


def test_running_a_file_again_stores_nothing_twice(
    chronos: Run, broker: FakeBroker, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Lines with ids can be published again after any failure."""
    path = lines_file(tmp_path, {"payload": "a", "id": "1"}, {"payload": "b", "id": "2"})
    chronos("publish", "orders", "--file", path)
    assert chronos("publish", "orders", "--file", path) is Exit.OK
    assert capsys.readouterr().out.endswith(
        "published 2 events to orders, 2 of them stored before\n"
    )
    assert len(broker.stored) == 2


def test_a_refused_line_hides_no_duplicates(
    chronos: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A frame with one is not stored, so what the others find was there before."""
    lines = [{"payload": "a", "id": str(n)} for n in range(9)]
    chronos("publish", "orders", "--file", lines_file(tmp_path, *lines))
    capsys.readouterr()
    lines[4] = {"payload": "b", "id": "4"}
    path = lines_file(tmp_path, *lines, {"payload": "new", "id": "new"})
    assert chronos("publish", "orders", "--file", path, "--on-error", "skip") is Exit.ERROR
    assert capsys.readouterr().out == "published 9 events to orders, 8 of them stored before\n"


def test_a_file_for_a_topic_that_is_not_there_blames_no_line(
    chronos: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The topic is looked up before the first line is read."""
    path = lines_file(tmp_path, {"payload": "a"})
    assert chronos("publish", "nope", "--file", path) is Exit.NOT_FOUND
    assert "line" not in capsys.readouterr().err
