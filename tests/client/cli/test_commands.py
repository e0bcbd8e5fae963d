"""The requests, output and exit codes of the basic commands, against a fake broker."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire.errors import ConnectionLost, Overloaded
from tests.client.cli.fake_broker import NOW_MS, FakeBroker, refusing

Run = Callable[..., int]


# ---- topic -----------------------------------------------------------------------------------------


def test_topic_create_passes_replication_options(chronos: Run, printed: Callable[[], Any]) -> None:
    safety = ("--replication", "3", "--min-insync", "2", "--acks", "all")
    assert chronos("topic", "create", "safe", *safety, "--json") is Exit.OK
    assert printed()[0]["settings"] == {"replication": 3, "min_insync": 2, "acks": "all"}
    assert chronos("topic", "create", "safe", "--acks", "most") is Exit.USAGE


def test_publish_passes_the_acks_option(broker: FakeBroker, chronos: Run, tmp_path: Path) -> None:
    assert chronos("publish", "orders", "x", "--acks", "all") is Exit.OK
    assert broker.options["acks"] == "all"
    events = tmp_path / "events.jsonl"
    events.write_text('{"payload": "x"}')
    assert chronos("publish", "orders", "--file", str(events), "--acks", "leader") is Exit.OK
    assert broker.options["acks"] == "leader"
    assert chronos("publish", "orders", "x") is Exit.OK
    assert broker.options["acks"] is None


def test_topic_create_passes_settings(chronos: Run, printed: Callable[[], Any]) -> None:
    words = ("topic", "create", "slow", "--set", "max_attempts=2", "--set", "ack_timeout_ms=5m")
    assert chronos("--json", *words) is Exit.OK
    (created,) = printed()
    assert created["settings"] == {"max_attempts": 2, "ack_timeout_ms": 300_000}
    assert chronos("topic", "create", "slow", "--set", "max_attempts=many") is Exit.USAGE


def test_topics_are_created_listed_and_shown(chronos: Run, printed: Callable[[], Any]) -> None:
    assert chronos("--json", "topic", "create", "audit", "--partitions", "3") is Exit.OK
    (created,) = printed()
    assert (created["topic"], created["partitions"]) == ("audit", 3)
    chronos("topic", "show", "audit", "--json")
    chronos("topic", "--json", "list")
    shown, listed, other = printed()
    assert shown == listed == created
    assert other["topic"] == "orders"


def test_a_topic_list_in_a_pipe_is_tab_separated(
    chronos: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    chronos("topic", "list")
    assert capsys.readouterr().out.splitlines() == [
        "topic\tpartitions\tcreated",
        "orders\t1\t2030-03-17T17:46:40.000Z",
    ]


def test_topic_show_prints_settings(chronos: Run, capsys: pytest.CaptureFixture[str]) -> None:
    chronos("topic", "show", "orders")
    assert "max_attempts  5\n" in capsys.readouterr().out


def test_an_unknown_topic_is_not_found(chronos: Run, capsys: pytest.CaptureFixture[str]) -> None:
    assert chronos("topic", "show", "nope") is Exit.NOT_FOUND
    assert capsys.readouterr().err == 'error: there is no topic "nope"\n'


def test_recreating_a_topic_with_other_partitions_is_a_conflict(chronos: Run) -> None:
    assert chronos("topic", "create", "orders", "--partitions", "2") is Exit.CONFLICT


# ---- publish one -----------------------------------------------------------------------------------


def test_publish_one_event(chronos: Run, broker: FakeBroker, printed: Callable[[], Any]) -> None:
    options = ["--id", "pay-42", "--key", "u7", "--meta", "a=1", "--meta", "b=x=y"]
    time = ["--at", "2030-01-01T00:00:00Z"]
    assert chronos("publish", "orders", "hello", *options, *time, "--json") is Exit.OK
    result = {"message_id": "pay-42", "partition": 0, "offset": 0, "duplicate": False}
    assert printed() == [result | {"state": None, "schedule_ts": 1_893_456_000_000}]
    event = broker.published[0]
    assert (event.payload, event.key, event.meta) == (b"hello", b"u7", {"a": "1", "b": "x=y"})
    assert event.schedule_ts == 1_893_456_000_000


def test_publish_expiry_options(chronos: Run, broker: FakeBroker) -> None:
    chronos(
        "publish",
        "orders",
        "x",
        "--at",
        "1970-01-01T00:00:00.005Z",
        "--expires-at",
        "2030-01-01T00:00:00Z",
    )
    chronos("publish", "orders", "x", "--at", "1970-01-01T00:00:00.005Z", "--expires-after", "1.5s")
    assert [event.expires_ts for event in broker.published] == [1_893_456_000_000, 1505]
    both = ("--expires-at", "1970-01-01T00:00:00.009Z", "--expires-after", "1s")
    assert chronos("publish", "orders", "x", *both) is Exit.USAGE
    assert (
        chronos(
            "publish",
            "orders",
            "x",
            "--at",
            "1970-01-01T00:00:00.005Z",
            "--expires-at",
            "1970-01-01T00:00:00.005Z",
        )
        is Exit.USAGE
    )


def test_publish_after_is_relative_to_now(chronos: Run, broker: FakeBroker, printed) -> None:
    before_ms = Seams().now_ms()
    chronos("publish", "orders", "x", "--after", "1.5s", "--json")
    [event], [answer] = broker.published, printed()
    assert event.relative
    assert before_ms <= event.schedule_ts - 1500 <= Seams().now_ms()
    assert answer["schedule_ts"] == event.schedule_ts


@pytest.mark.parametrize(
    ("words", "stored", "warning"),
    [
        (["-"], (b"-", None), "--file -"),
        (["x", "--at", "1"], (b"x", 1), ""),
        (["x", "--at", "60"], (b"x", 60), "due at once"),
    ],
)
def test_publish_stores_doubtful_input(chronos: Run, broker, capsys, *, words, stored, warning):
    assert chronos("publish", "orders", *words) is Exit.OK
    assert [(event.payload, event.schedule_ts) for event in broker.published] == [stored]
    out, err = capsys.readouterr()
    assert out.endswith("(now)\n")
    assert warning in err if warning else not err


def test_publish_reports_a_duplicate(chronos: Run, capsys: pytest.CaptureFixture[str]) -> None:
    for _ in range(2):
        assert chronos("publish", "orders", "x", "--id", "a", "--at", "2100-01-01Z") is Exit.OK
    first, second = capsys.readouterr().out.splitlines()
    assert first == "a  partition 0  offset 0  due 2100-01-01T00:00:00.000Z"
    assert second == "a  partition 0  offset 0  (duplicate: already stored)"


def test_a_non_utf8_payload_is_preserved(chronos: Run, broker: FakeBroker) -> None:
    chronos("publish", "orders", b"\xff\xfe".decode(errors="surrogateescape"))
    assert broker.published[0].payload == b"\xff\xfe"


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ([], "pass a PAYLOAD or --file FILE"),
        (
            ["x", "--at", "1970-01-01T00:00:00.005Z", "--after", "5s"],
            "--at and --after cannot be combined",
        ),
        (["x", "--at", "2030-01-01T00:00:00"], "has no time zone"),
        (["x", "--after", "5"], "has no unit"),
        (["x", "--meta", "novalue"], "is not NAME=VALUE"),
        (["x", "--file", "-"], "--file cannot be combined with payload"),
        (["--file", "/no/such/file"], "No such file"),
        (["x", "--ide", "a"], "--ide"),
        (["x", "--timeout", "0"], "--timeout"),
    ],
)
def test_publish_usage_errors_send_no_request(
    argv: list[str],
    message: str,
    chronos: Run,
    broker: FakeBroker,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert chronos("publish", "orders", *argv) is Exit.USAGE
    error = capsys.readouterr().err
    assert message in error
    assert error.startswith("error: ")
    assert error.endswith(' See "chronos publish --help".\n')
    assert not broker.published


# ---- get -------------------------------------------------------------------------------------------


def test_get_shows_an_event(chronos: Run, printed: Callable[[], Any]) -> None:
    chronos(
        "publish",
        "orders",
        "hello",
        "--id",
        "a",
        "--key",
        "k",
        "--at",
        "1970-01-01T00:00:00.005Z",
        "--json",
    )
    chronos("get", "orders", "a", "--json")
    assert printed()[1] == {
        "topic": "orders",
        "message_id": "a",
        "state": "fired",
        "partition": 0,
        "offset": 0,
        "schedule_ts": 5,
        "expires_ts": None,
        "published_ts": NOW_MS,
        "key": "k",
        "meta": {},
        "payload": "hello",
        "position": None,
        "fired_ts": None,
        "withdrawn": False,
        "groups": [],
    }


def test_get_escapes_control_characters(chronos: Run, capsys: pytest.CaptureFixture[str]) -> None:
    chronos("publish", "orders", "\x1b[2Jboo", "--id", "a", "--meta", "k=v")
    chronos("get", "orders", "a")
    out = capsys.readouterr().out
    assert "payload      \\x1b[2Jboo\n" in out
    assert "meta         k=v\n" in out


def test_an_unknown_id_is_not_found(chronos: Run, capsys: pytest.CaptureFixture[str]) -> None:
    assert chronos("get", "orders", "zz") is Exit.NOT_FOUND
    assert capsys.readouterr().err == 'error: topic "orders" has no event "zz"\n'


# ---- consume ---------------------------------------------------------------------------------------


@pytest.fixture
def five(chronos: Run, capsys: pytest.CaptureFixture[str]) -> None:
    """Publish five events."""
    for n in range(5):
        chronos(
            "publish",
            "orders",
            f"p{n}",
            "--id",
            str(n),
            "--at",
            "1970-01-01T00:00:00.005Z",
            "--key",
            "k",
        )
    capsys.readouterr()


@pytest.mark.usefixtures("five")
def test_consume_prints_and_acks_until_idle(
    chronos: Run, broker: FakeBroker, printed: Callable[[], Any]
) -> None:
    assert chronos("consume", "orders", "--group", "g", "--until-idle", "0.01", "--json") is Exit.OK
    events = printed()
    assert [event["payload"] for event in events] == ["p0", "p1", "p2", "p3", "p4"]
    assert events[3] == {
        "topic": "orders",
        "message_id": "3",
        "partition": 0,
        "offset": 3,
        "position": 3,
        "attempt": 1,
        "schedule_ts": 5,
        "expires_ts": None,
        "published_ts": NOW_MS,
        "lateness_ms": 2,
        "key": "k",
        "meta": {},
        "payload": "p3",
    }
    assert broker.acked == ["0", "1", "2", "3", "4"]


@pytest.mark.usefixtures("five")
def test_consume_stops_at_the_count(
    chronos: Run, broker: FakeBroker, capsys: pytest.CaptureFixture[str]
) -> None:
    assert chronos("consume", "orders", "--group", "g", "--count", "3") is Exit.OK
    assert capsys.readouterr().out.splitlines()[2] == (
        "1970-01-01T00:00:00.005Z  +2ms  0/2  2  key=k  p2"
    )
    assert broker.acked == ["0", "1", "2"]
    assert broker.options == {"group": "g", "credits": 3, "mode": "ordered", "start": "earliest"}


@pytest.mark.usefixtures("five")
def test_consume_with_no_ack_requests_all_credits_and_acks_nothing(
    chronos: Run, broker: FakeBroker
) -> None:
    argv = ["consume", "orders", "--group", "g", "--no-ack", "--count", "5"]
    assert chronos(*argv, "--mode", "shared", "--start", "1970-01-01T00:00:01Z") is Exit.OK
    assert broker.acked == []
    assert broker.options == {"group": "g", "credits": 5, "mode": "shared", "start": 1000}


@pytest.mark.usefixtures("five")
def test_consume_does_not_ack_unwritten_events(
    chronos: Run, broker: FakeBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdout", HalfClosed())
    assert chronos("consume", "orders", "--group", "g") is Exit.BROKEN_PIPE
    assert broker.acked == ["0", "1"]


class HalfClosed(io.StringIO):
    """A pipe that breaks after the first two events."""

    def write(self, text: str) -> int:
        if "p2" in text:
            raise BrokenPipeError
        return len(text)


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--group", "g", "--follow", "--until-idle", "1"], "cannot be combined"),
        (["--group", "g", "--no-ack"], "--no-ack needs --count"),
        (["--group", "g", "--start", "noon"], "not a valid time"),
        ([], "--group"),
    ],
)
def test_consume_usage_errors(
    argv: list[str], message: str, chronos: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    assert chronos("consume", "orders", *argv) is Exit.USAGE
    assert message in capsys.readouterr().err


# ---- connection ------------------------------------------------------------------------------------


def test_an_unreachable_node_exits_with_code_4(capsys: pytest.CaptureFixture[str]) -> None:
    broker = refusing(ConnectionLost("cannot connect to 127.0.0.1:9000: connection refused"))
    assert run(["topic", "list"], connect=broker.connect) is Exit.UNREACHABLE
    assert capsys.readouterr().err == (
        "error: cannot connect to 127.0.0.1:9000: connection refused; start a node with"
        " chronos-node, or name a running one with --server HOST:PORT\n"
    )


def test_an_overloaded_node_exits_with_code_6() -> None:
    assert run(["topic", "list"], connect=refusing(Overloaded("x")).connect) is Exit.TRY_AGAIN


def test_the_last_server_flag_wins_and_flags_override_the_environment(
    broker: FakeBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHRONOS_SERVER", "variable:1")
    monkeypatch.setenv("CHRONOS_TIMEOUT", "2.5")
    used = []
    before, after = ["--server", "before:1"], ["--server", "after:1"]
    for outer, inner in ([], []), (before, []), (before, after):
        run([*outer, "topic", "list", *inner], connect=broker.connect)
        used.append(broker.connected_to)
    assert used == ["variable:1", "before:1", "after:1"]
    assert broker.timeout_s == 2.5
