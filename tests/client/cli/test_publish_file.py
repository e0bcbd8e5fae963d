"""`chronos publish --file` against a fake broker."""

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
    """Write a JSON Lines file and return its path. Strings are written verbatim."""
    text = [line if isinstance(line, str) else json.dumps(line) for line in lines]
    path = tmp_path / "events.jsonl"
    path.write_text("".join(f"{line}\n" for line in text))
    return str(path)


def test_publish_file_skips_blank_lines_and_generates_missing_ids(
    chronos: Run, broker: FakeBroker, printed: Callable[[], Any], tmp_path: Path
) -> None:
    path = lines_file(tmp_path, {"payload": "a", "id": "1"}, "", {"payload": "b", "at": 0})
    assert chronos("publish", "orders", "--file", path, "--json") is Exit.OK
    assert printed() == [
        {
            "topic": "orders",
            "published": 2,
            "duplicates": 0,
            "skipped": 0,
            "cancelled": 0,
            "unconfirmed": 0,
        }
    ]
    assert [event.payload for event in broker.published] == [b"a", b"b"]
    assert len(broker.published[1].message_id or "") == 32


def test_publish_from_stdin_without_a_final_newline(
    chronos: Run, broker: FakeBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    stdin = io.TextIOWrapper(io.BytesIO(b'{"payload": "a"}\n{"payload": "b"}'))
    monkeypatch.setattr(sys, "stdin", stdin)
    assert chronos("publish", "orders", "--file", "-") is Exit.OK
    assert [event.payload for event in broker.published] == [b"a", b"b"]


def test_bad_lines_can_be_skipped(
    chronos: Run, broker: FakeBroker, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = lines_file(tmp_path, {"payload": "a"}, "{", {"payload": "c"}, {"id": "d"})
    assert chronos("publish", "orders", "--file", path, "--on-error", "skip") is Exit.ERROR
    out, err = capsys.readouterr()
    assert out == "published 2 events to orders\n"
    assert [line.split(":")[0] for line in err.splitlines()] == ["line 2", "line 4", "error"]
    assert err.splitlines()[-1].startswith("error: skipped 2 rejected lines; see the messages")
    assert [event.payload for event in broker.published] == [b"a", b"c"]


@pytest.mark.parametrize("policy", ["stop", "skip"])
def test_a_conflict_is_traced_to_its_line(
    policy: str,
    chronos: Run,
    broker: FakeBroker,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    chronos("publish", "orders", "taken", "--id", "7")
    path = lines_file(tmp_path, *({"payload": f"p{n}", "id": str(n)} for n in range(10)))
    code = chronos("publish", "orders", "--file", path, "--on-error", policy)
    assert code is (Exit.CONFLICT if policy == "stop" else Exit.ERROR)
    assert 'line 8: message id "7" is taken by other content' in capsys.readouterr().err
    assert len(broker.stored) == (8 if policy == "stop" else 10)


def test_running_a_file_again_stores_nothing_twice(
    chronos: Run, broker: FakeBroker, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = lines_file(tmp_path, {"payload": "a", "id": "1"}, {"payload": "b", "id": "2"})
    chronos("publish", "orders", "--file", path)
    assert chronos("publish", "orders", "--file", path) is Exit.OK
    assert capsys.readouterr().out.endswith(
        "published 2 events to orders, 2 of them already stored\n"
    )
    assert len(broker.stored) == 2


def test_duplicates_are_counted_despite_a_rejected_line(
    chronos: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A rejected frame stores nothing, so duplicates found on the resend are real."""
    lines = [{"payload": "a", "id": str(n)} for n in range(9)]
    chronos("publish", "orders", "--file", lines_file(tmp_path, *lines))
    capsys.readouterr()
    lines[4] = {"payload": "b", "id": "4"}
    path = lines_file(tmp_path, *lines, {"payload": "new", "id": "new"})
    assert chronos("publish", "orders", "--file", path, "--on-error", "skip") is Exit.ERROR
    assert capsys.readouterr().out == "published 9 events to orders, 8 of them already stored\n"


def test_a_missing_topic_is_not_blamed_on_a_line(
    chronos: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = lines_file(tmp_path, {"payload": "a"})
    assert chronos("publish", "nope", "--file", path) is Exit.NOT_FOUND
    assert "line" not in capsys.readouterr().err
