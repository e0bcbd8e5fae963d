"""`chronos group`, `chronos dlq` and `chronos topic delete` against a recording stub client."""

import io
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from chronosdb.client import (
    DeadLetter,
    GroupInfo,
    GroupMember,
    GroupMove,
    GroupPartition,
    GroupSummary,
)
from chronosdb.client.cli.exits import Exit
from chronosdb.client.cli.values import format_age
from chronosdb.wire.errors import Conflict
from tests.client.cli.stub_client import StubClient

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
class RecordingClient(StubClient):
    """A stub client that records every call."""

    calls: list[tuple[Any, ...]] = field(default_factory=list)
    letters: list[DeadLetter] = field(default_factory=lambda: [LETTER])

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
def connect(stub: RecordingClient):
    return stub.connect


def test_group_list_prints_a_table(chronos) -> None:
    assert chronos("group list orders").lines == [
        "group\tmode\tmembers\tlag\tcreated\tleased\tretrying",
        "billing\tshared\t1\t3\t2030-03-17T17:46:40.000Z\t1\t2",
    ]


def test_group_show_as_text_and_json(chronos) -> None:
    shown = chronos("group show orders billing").out
    assert "lag           3 events, the oldest due 1m 30s ago\n" in shown
    assert "0\t5\t9\t3\t1m 30s\t1\t1\n" in shown
    assert "4\tworker-1\t0,1\t1\t250\n" in shown
    found = json.loads(chronos("group show orders billing --json").out)
    assert found["group"] == "billing"
    assert found["lag"] == 3
    assert found["lag_ms"] == 90_000
    assert found["partitions"][0]["position"] == 5
    assert found["members"][0]["client"] == "worker-1"


def test_group_reset_options(chronos, stub: RecordingClient) -> None:
    out, err = chronos("group reset orders billing --to earliest --dry-run")
    assert out.splitlines()[1] == "0\t5\t0\t9"
    assert "nothing was changed" in err
    chronos("group reset orders billing --to", NOW_MS, "--force")
    dry = {"to": "earliest", "dry_run": True, "force": False}
    forced = {"to": NOW_MS, "dry_run": False, "force": True}
    assert stub.calls == [
        ("reset", "orders", "billing", dry),
        ("reset", "orders", "billing", forced),
    ]
    chronos("group reset orders billing", code=Exit.USAGE)
    chronos("group reset orders billing --to yesterday", code=Exit.USAGE)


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
    chronos, stub: RecordingClient, monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    chronos(*words, code=Exit.USAGE)
    monkeypatch.setattr("sys.stdin", Terminal("n\n"))
    chronos(*words, code=Exit.INTERRUPTED)
    assert stub.calls == []
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    chronos(*words)
    chronos(*words, "--yes")
    assert len(stub.calls) == 2


def test_a_group_in_use_is_a_conflict(chronos) -> None:
    assert "stop them first" in chronos("group delete orders busy --yes", code=Exit.CONFLICT).err


def test_dlq_list_prints_one_escaped_line_per_letter(chronos, stub: RecordingClient) -> None:
    out, err = chronos("dlq list orders --group billing --limit 5")
    assert out == (
        "2030-03-17T17:47:40.000Z  pay-42  group=billing  5 attempts: no such\\naccount\n"
    )
    assert err == "1 dead letter\n"
    assert stub.calls == [("list", "orders", {"group": "billing", "limit": 5})]
    found = json.loads(chronos("dlq list orders --json").out)
    assert found["id"] == "dlq-1"
    assert found["message_id"] == "pay-42"
    assert found["attempts"] == 5
    assert found["payload_b64"] == "/w=="
    assert found["key"] == "u7"
    assert found["meta"] == {"k": "v"}


def test_dlq_show_finds_a_letter_by_message_id(chronos) -> None:
    assert (
        "failed       2030-03-17T17:47:40.000Z in group billing\n"
        in chronos("dlq show orders pay-42").out
    )
    assert "pay-43" in chronos("dlq show orders pay-43", code=Exit.NOT_FOUND).err


def test_dlq_redrive_selects_by_id_group_or_all(chronos, stub: RecordingClient) -> None:
    assert chronos("dlq redrive orders a b --rate 10").out == "redriven 1 dead letter\n"
    [answer] = chronos("dlq redrive orders --group billing --json").json
    assert answer == {"topic": "orders", "redriven": 1}
    assert chronos("dlq redrive orders --all").out == "redriven 1 dead letter\n"
    options = [call[2] for call in stub.calls]
    assert options == [
        {"ids": ("a", "b"), "group": None, "rate": 10.0},
        {"ids": None, "group": "billing", "rate": None},
        {"ids": None, "group": None, "rate": None},
    ]
    chronos("dlq redrive orders", code=Exit.USAGE)
    stub.letters.clear()
    chronos("dlq redrive orders a", code=Exit.NOT_FOUND)


@pytest.mark.parametrize("command", ["redrive orders a", "purge orders a --yes"])
@pytest.mark.parametrize(
    ("filters", "which"),
    [
        ("", ""),
        ("--task mail", " that matches the filters"),
        ("--group billing", " that matches the filters"),
    ],
)
def test_dlq_does_not_deny_a_letter_that_only_fails_a_filter(
    chronos, stub: RecordingClient, command: str, filters: str, which: str
) -> None:
    stub.letters.clear()
    error = chronos(f"dlq {command} {filters}", code=Exit.NOT_FOUND).err
    assert error.endswith(f"has no dead letter a{which}\n")


def test_dlq_purge_requires_a_selection(chronos, stub: RecordingClient) -> None:
    chronos("dlq purge orders --before", NOW_MS, "--yes")
    assert stub.calls == [("purge", "orders", {"ids": None, "group": None, "before": NOW_MS})]
    chronos("dlq purge orders --yes", code=Exit.USAGE)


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
