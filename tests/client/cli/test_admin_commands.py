"""`chronos group`, `chronos dlq` and `chronos topic delete` against a recording stub client."""

from __future__ import annotations

import io
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from chronosdb.client import (
    Client,
    DeadLetter,
    GroupInfo,
    GroupMember,
    GroupMove,
    GroupPartition,
    GroupSummary,
)
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from chronosdb.client.cli.values import format_age
from chronosdb.wire.errors import Conflict

NOW_MS = 1_900_000_000_000
LETTER = DeadLetter(
    id="dlq-1",
    topic="orders",
    partition=1,
    offset=7,
    message_id="pay-42",
    schedule_ts=NOW_MS,
    group="billing",
    reason="no such\naccount",
    attempts=5,
    failed_ts=NOW_MS + 60_000,
    payload=b"\xff",
    meta={"k": "v"},
    key=b"u7",
)
GROUP = GroupInfo(
    "orders",
    "billing",
    "shared",
    NOW_MS,
    3,
    [GroupPartition(0, 5, 9, 3, 90_000, 1, 1, NOW_MS), GroupPartition(1, 2, 2, 0, 0, 0, 0, NOW_MS)],
    [GroupMember(4, "worker-1", [0, 1], 250, 1)],
)


@dataclass
class RecordingClient:
    """A stub client that records every call."""

    calls: list[tuple[Any, ...]] = field(default_factory=list)
    letters: list[DeadLetter] = field(default_factory=lambda: [LETTER])

    @asynccontextmanager
    async def connect(
        self,
        addresses: str,
        *,
        timeout: float,  # noqa: ASYNC109 - matches the client API
    ) -> AsyncIterator[Client]:
        assert (addresses, timeout) == ("127.0.0.1:9000", 10)
        yield cast("Client", self)

    @property
    def dlq(self) -> RecordingClient:
        return self

    def note(self, *call: Any) -> None:
        self.calls.append(call)

    async def groups(self, topic: str) -> list[GroupSummary]:
        self.note("groups", topic)
        return [GroupSummary("billing", "shared", NOW_MS, 1, 3, leased=1, retrying=2)]

    async def group(self, topic: str, name: str) -> GroupInfo:
        self.note("group", topic, name)
        return GROUP

    async def reset_group(self, topic: str, name: str, **options: Any) -> list[GroupMove]:
        self.note("reset", topic, name, options)
        return [GroupMove(0, 5, 0, 9)]

    async def delete_group(self, topic: str, name: str) -> None:
        self.note("delete group", topic, name)
        if name == "busy":
            raise Conflict("group 'busy' has members now (1): stop them first")

    async def delete_topic(self, name: str) -> None:
        self.note("delete topic", name)

    async def list(self, topic: str, **options: Any) -> AsyncIterator[DeadLetter]:
        self.note("list", topic, options)
        for letter in self.letters:
            yield letter

    async def inspect(self, topic: str, message_id: str) -> DeadLetter | None:
        self.note("inspect", topic, message_id)
        return next((x for x in self.letters if message_id in {x.id, x.message_id}), None)

    async def redrive(self, topic: str, **options: Any) -> int:
        self.note("redrive", topic, options)
        return len(self.letters)

    async def purge(self, topic: str, **options: Any) -> int:
        self.note("purge", topic, options)
        return len(self.letters)


@pytest.fixture
def stub() -> RecordingClient:
    return RecordingClient()


@pytest.fixture
def chronos(stub: RecordingClient) -> Callable[..., int]:
    return lambda *argv: run(argv, connect=stub.connect)


def test_group_list_prints_a_table(
    chronos: Callable[..., int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert chronos("group", "list", "orders") is Exit.OK
    assert capsys.readouterr().out.splitlines() == [
        "group\tmode\tmembers\tlag\tcreated\tleased\tretrying",
        "billing\tshared\t1\t3\t2030-03-17T17:46:40.000Z\t1\t2",
    ]


def test_group_show_as_text_and_json(
    chronos: Callable[..., int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert chronos("group", "show", "orders", "billing") is Exit.OK
    shown = capsys.readouterr().out
    assert "lag           3 events, the oldest due 1m 30s ago\n" in shown
    assert "0\t5\t9\t3\t1m 30s\t1\t1\n" in shown
    assert "4\tworker-1\t0,1\t1\t250\n" in shown
    assert chronos("group", "show", "orders", "billing", "--json") is Exit.OK
    found = json.loads(capsys.readouterr().out)
    assert (found["group"], found["lag"], found["lag_ms"]) == ("billing", 3, 90_000)
    assert found["partitions"][0]["position"] == 5
    assert found["members"][0]["client"] == "worker-1"


def test_group_reset_options(
    chronos: Callable[..., int], stub: RecordingClient, capsys: pytest.CaptureFixture[str]
) -> None:
    assert chronos("group", "reset", "orders", "billing", "--to", "earliest", "--dry-run") == 0
    out, err = capsys.readouterr()
    assert out.splitlines()[1] == "0\t5\t0\t9"
    assert "nothing was changed" in err
    assert chronos("group", "reset", "orders", "billing", "--to", str(NOW_MS), "--force") == 0
    dry = {"to": "earliest", "dry_run": True, "force": False}
    forced = {"to": NOW_MS, "dry_run": False, "force": True}
    assert stub.calls == [
        ("reset", "orders", "billing", dry),
        ("reset", "orders", "billing", forced),
    ]
    assert chronos("group", "reset", "orders", "billing") is Exit.USAGE
    assert chronos("group", "reset", "orders", "billing", "--to", "yesterday") is Exit.USAGE


class Terminal(io.StringIO):
    """A stdin that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    "words",
    [
        ("group", "delete", "orders", "billing"),
        ("topic", "delete", "orders"),
        ("dlq", "purge", "orders", "--all"),
    ],
    ids=" ".join,
)
def test_deletion_requires_confirmation(
    chronos: Callable[..., int],
    stub: RecordingClient,
    monkeypatch: pytest.MonkeyPatch,
    words: tuple[str, ...],
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    assert chronos(*words) is Exit.USAGE
    monkeypatch.setattr("sys.stdin", Terminal("n\n"))
    assert chronos(*words) is Exit.INTERRUPTED
    assert stub.calls == []
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    assert chronos(*words) is Exit.OK
    assert chronos(*words, "--yes") is Exit.OK
    assert len(stub.calls) == 2


def test_a_group_in_use_is_a_conflict(
    chronos: Callable[..., int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert chronos("group", "delete", "orders", "busy", "--yes") is Exit.CONFLICT
    assert "stop them first" in capsys.readouterr().err


def test_dlq_list_prints_one_escaped_line_per_letter(
    chronos: Callable[..., int], stub: RecordingClient, capsys: pytest.CaptureFixture[str]
) -> None:
    assert chronos("dlq", "list", "orders", "--group", "billing", "--limit", "5") is Exit.OK
    out, err = capsys.readouterr()
    assert out == (
        "2030-03-17T17:47:40.000Z  pay-42  group=billing  5 attempts: no such\\naccount\n"
    )
    assert err == "1 dead letter\n"
    assert stub.calls == [("list", "orders", {"group": "billing", "limit": 5})]
    chronos("dlq", "list", "orders", "--json")
    found = json.loads(capsys.readouterr().out)
    assert (found["id"], found["message_id"], found["attempts"]) == ("dlq-1", "pay-42", 5)
    assert (found["payload_b64"], found["key"], found["meta"]) == ("/w==", "u7", {"k": "v"})


def test_dlq_show_finds_a_letter_by_message_id(
    chronos: Callable[..., int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert chronos("dlq", "show", "orders", "pay-42") is Exit.OK
    assert "failed       2030-03-17T17:47:40.000Z in group billing\n" in capsys.readouterr().out
    assert chronos("dlq", "show", "orders", "pay-43") is Exit.NOT_FOUND
    assert "pay-43" in capsys.readouterr().err


def test_dlq_redrive_selects_by_id_group_or_all(
    chronos: Callable[..., int], stub: RecordingClient, capsys: pytest.CaptureFixture[str]
) -> None:
    assert chronos("dlq", "redrive", "orders", "a", "b", "--rate", "10") is Exit.OK
    assert chronos("dlq", "redrive", "orders", "--group", "billing", "--json") is Exit.OK
    assert chronos("dlq", "redrive", "orders", "--all") is Exit.OK
    out = capsys.readouterr().out.splitlines()
    assert out[0] == out[2] == "redriven 1 dead letter"
    assert json.loads(out[1]) == {"topic": "orders", "redriven": 1}
    options = [call[2] for call in stub.calls]
    assert options == [
        {"ids": ("a", "b"), "group": None, "rate": 10.0},
        {"ids": None, "group": "billing", "rate": None},
        {"ids": None, "group": None, "rate": None},
    ]
    assert chronos("dlq", "redrive", "orders") is Exit.USAGE
    stub.letters.clear()
    assert chronos("dlq", "redrive", "orders", "a") is Exit.NOT_FOUND


def test_dlq_purge_requires_a_selection(chronos: Callable[..., int], stub: RecordingClient) -> None:
    assert chronos("dlq", "purge", "orders", "--before", str(NOW_MS), "--yes") is Exit.OK
    assert stub.calls == [("purge", "orders", {"ids": None, "group": None, "before": NOW_MS})]
    assert chronos("dlq", "purge", "orders", "--yes") is Exit.USAGE


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0, "0ms"),
        (999, "999ms"),
        (4_200, "4.2s"),
        (59_999, "59.9s"),
        (750_000, "12m 30s"),
        (12_000_000, "3h 20m"),
        (187_200_000, "2d 4h"),
    ],
)
def test_format_age_uses_at_most_two_units(ms: int, text: str) -> None:
    assert format_age(ms) == text
