"""`chronos publish --file` against a node."""

import io
import json
import sys
from pathlib import Path

import pytest

from chronosdb.client.cli.exits import Exit


def lines_file(tmp_path: Path, *lines: object) -> str:
    """Write a JSON Lines file and return its path. Strings are written verbatim."""
    text = [line if isinstance(line, str) else json.dumps(line) for line in lines]
    path = tmp_path / "events.jsonl"
    path.write_text("".join(f"{line}\n" for line in text))
    return str(path)


def test_publish_file_skips_blank_lines_and_generates_missing_ids(
    chronos, broker, tmp_path: Path
) -> None:
    path = lines_file(tmp_path, {"payload": "a", "id": "1"}, "", {"payload": "b", "at": 0})
    assert chronos("publish orders --file", path, "--json").json == [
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
    chronos, broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    stdin = io.TextIOWrapper(io.BytesIO(b'{"payload": "a"}\n{"payload": "b"}'))
    monkeypatch.setattr(sys, "stdin", stdin)
    chronos("publish orders --file -")
    assert [event.payload for event in broker.published] == [b"a", b"b"]


def test_bad_lines_can_be_skipped(chronos, broker, tmp_path: Path) -> None:
    path = lines_file(tmp_path, {"payload": "a"}, "{", {"payload": "c"}, {"id": "d"})
    out, err = chronos("publish orders --file", path, "--on-error", "skip", code=Exit.ERROR)
    assert out == "published 2 events to orders\n"
    assert [line.split(":")[0] for line in err.splitlines()] == ["line 2", "line 4", "error"]
    assert err.splitlines()[-1].startswith("error: skipped 2 rejected lines; see the messages")
    assert [event.payload for event in broker.published] == [b"a", b"c"]


@pytest.mark.parametrize("policy", ["stop", "skip"])
def test_a_conflict_is_traced_to_its_line(policy: str, chronos, broker, tmp_path: Path) -> None:
    chronos("publish orders taken --id 7")
    path = lines_file(tmp_path, *({"payload": f"p{n}", "id": str(n)} for n in range(10)))
    code = Exit.CONFLICT if policy == "stop" else Exit.ERROR
    _, err = chronos("publish orders --file", path, "--on-error", policy, code=code)
    assert "line 8: message id '7' was published before with other content" in err
    assert len(broker.published) == (8 if policy == "stop" else 10)


def test_running_a_file_again_stores_nothing_twice(chronos, broker, tmp_path: Path) -> None:
    path = lines_file(tmp_path, {"payload": "a", "id": "1"}, {"payload": "b", "id": "2"})
    chronos("publish orders --file", path)
    assert chronos("publish orders --file", path).out.endswith(
        "published 2 events to orders, 2 of them already stored\n"
    )
    assert len(broker.published) == 2


def test_duplicates_are_counted_despite_a_rejected_line(chronos, tmp_path: Path) -> None:
    """A rejected frame stores nothing, so duplicates found on the resend are real."""
    lines = [{"payload": "a", "id": str(n)} for n in range(9)]
    chronos("publish orders --file", lines_file(tmp_path, *lines))
    lines[4] = {"payload": "b", "id": "4"}
    path = lines_file(tmp_path, *lines, {"payload": "new", "id": "new"})
    assert (
        chronos("publish orders --file", path, "--on-error", "skip", code=Exit.ERROR).out
        == "published 9 events to orders, 8 of them already stored\n"
    )


def test_a_missing_topic_is_not_blamed_on_a_line(chronos, tmp_path: Path) -> None:
    path = lines_file(tmp_path, {"payload": "a"})
    assert "line" not in chronos("publish nope --file", path, code=Exit.NOT_FOUND).err
