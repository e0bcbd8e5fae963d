"""The requests, output and exit codes of the basic commands, against a node."""

import io
import re
import sys
from pathlib import Path

import pytest

from chronosdb.client import sync
from chronosdb.client.cli import consume
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from chronosdb.client.runtime.seams import Seams
from chronosdb.common.advice import START_ADVICE
from chronosdb.wire.errors import ConnectionLost, Overloaded

#: Equals any time of this test run.
NOW_MS = pytest.approx(Seams().now_ms(), abs=86_400_000)

# ---- topic -----------------------------------------------------------------------------------------


def test_topic_create_passes_replication_options(broker, chronos) -> None:
    chronos(
        "topic create safe --replication 3 --min-insync 2 --acks all", code=Exit.USAGE
    )  # One node.
    assert broker.options == {"replication": 3, "min_insync": 2, "acks": "all"}
    chronos("topic create safe --acks most", code=Exit.USAGE)


def test_publish_passes_the_acks_option(broker, chronos, tmp_path: Path) -> None:
    chronos("publish orders x --acks all")
    assert broker.options["acks"] == "all"
    events = tmp_path / "events.jsonl"
    events.write_text('{"payload": "x"}')
    chronos("publish orders --file", events, "--acks", "leader")
    assert broker.options["acks"] == "leader"
    chronos("publish orders x")
    assert broker.options.get("acks") is None


def test_topic_create_passes_settings(chronos) -> None:
    words = ("topic", "create", "slow", "--set", "max_attempts=2", "--set", "ack_timeout_ms=5m")
    (created,) = chronos("--json", *words).json
    assert created["settings"] == {"max_attempts": 2, "ack_timeout_ms": 300_000}
    chronos("topic create slow --set max_attempts=many", code=Exit.USAGE)


def test_topics_are_created_listed_and_shown(chronos) -> None:
    (created,) = chronos("--json topic create audit --partitions 3").json
    assert created["topic"] == "audit"
    assert created["partitions"] == 3
    [shown] = chronos("topic show audit --json").json
    listed, other = chronos("topic --json list").json
    assert shown == listed == created
    assert other["topic"] == "orders"


def test_a_topic_list_in_a_pipe_is_tab_separated(chronos) -> None:
    head, row = chronos("topic list").lines
    assert head == "topic\tpartitions\tcreated"
    assert re.fullmatch(r"orders\t1\t20[-\d]{8}T[:.\d]{12}Z", row)


def test_a_topic_list_has_sizes_on_request(chronos) -> None:
    chronos("publish orders " + "x" * 5000)
    assert 5000 < chronos("topic list --sizes --json").json[0]["log_bytes"] < 6000
    assert chronos("topic list --sizes").lines[1].endswith("KiB")


def test_topic_show_prints_settings(chronos) -> None:
    assert "max_attempts  5\n" in chronos("topic show orders").out


def test_an_unknown_topic_is_not_found(chronos) -> None:
    _, err = chronos("topic show nope", code=Exit.NOT_FOUND)
    assert err.startswith("error: there is no topic 'nope'")


def test_recreating_a_topic_with_other_partitions_is_a_conflict(chronos) -> None:
    chronos("topic create orders --partitions 2", code=Exit.CONFLICT)
    chronos("topic create orders --partitions 2 --exist-ok")


# ---- publish one -----------------------------------------------------------------------------------


def test_publish_one_event(chronos, broker) -> None:
    options = ["--id", "pay-42", "--key", "u7", "--meta", "a=1", "--meta", "b=x=y"]
    time = ["--at", "2030-01-01T00:00:00Z"]
    printed = chronos("publish orders hello", *options, *time, "--json")
    result = {"message_id": "pay-42", "partition": 0, "offset": 0, "duplicate": False}
    assert printed.json == [result | {"state": None, "schedule_ts": 1_893_456_000_000}]
    event = broker.published[0]
    assert event.payload == b"hello"
    assert event.key == b"u7"
    assert event.meta == {"a": "1", "b": "x=y"}
    assert event.schedule_ts == 1_893_456_000_000


def test_publish_expiry_options(chronos, broker) -> None:
    chronos("publish orders x --at 1970-01-01T00:00:00.005Z --expires-at 2030-01-01T00:00:00Z")
    chronos("publish orders x --at 1970-01-01T00:00:00.005Z --expires-after 1.5s")
    assert [event.expires_ts for event in broker.published] == [1_893_456_000_000, 1505]
    both = ("--expires-at", "1970-01-01T00:00:00.009Z", "--expires-after", "1s")
    chronos("publish orders x", *both, code=Exit.USAGE)
    chronos(
        "publish orders x --at 1970-01-01T00:00:00.005Z --expires-at 1970-01-01T00:00:00.005Z",
        code=Exit.USAGE,
    )


def test_publish_after_is_relative_to_now(chronos, broker) -> None:
    before_ms = Seams().now_ms()
    [answer] = chronos("publish orders x --after 1.5s --json").json
    [event] = broker.published
    assert event.relative
    assert before_ms <= event.schedule_ts - 1500 <= Seams().now_ms()
    assert answer["schedule_ts"] == event.schedule_ts


@pytest.mark.parametrize(
    ("words", "stored", "warning"),
    [
        (["-"], (b"-", None), "--file -"),
        (["x", "--at", "1"], (b"x", 1), ""),
    ],
)
def test_publish_stores_doubtful_input(chronos, broker, *, words, stored, warning):
    out, err = chronos("publish orders", *words)
    assert [(event.payload, event.schedule_ts) for event in broker.published] == [stored]
    assert out.endswith("(now)\n")
    assert warning in err if warning else not err


def test_publish_reports_a_duplicate(chronos) -> None:
    [first], [second] = (chronos("publish orders x --id a --at 2100-01-01Z").lines for _ in "12")
    assert first == "a  partition 0  offset 0  due 2100-01-01T00:00:00.000Z"
    assert second == "a  partition 0  offset 0  (duplicate: already stored, pending)"


def test_a_non_utf8_payload_is_preserved(chronos, broker) -> None:
    chronos("publish orders", b"\xff\xfe".decode(errors="surrogateescape"))
    assert broker.published[0].payload == b"\xff\xfe"


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ([], "pass a PAYLOAD or --file FILE"),
        (
            ["x", "--at", "1970-01-01T00:00:00.005Z", "--after", "5s"],
            "--at and --after cannot be combined",
        ),
        (["x", "--at", "60"], "1970"),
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
    argv: list[str], message: str, chronos, broker
) -> None:
    error = chronos("publish orders", *argv, code=Exit.USAGE).err
    assert message in error
    assert error.startswith("error: ")
    assert error.endswith(' See "chronos publish --help".\n')
    assert not broker.published


# ---- get -------------------------------------------------------------------------------------------


def test_get_shows_an_event(chronos) -> None:
    chronos("publish orders hello --id a --key k --at 2100-01-01Z")
    assert chronos("get orders a --json").json[0] == {
        "topic": "orders",
        "message_id": "a",
        "state": "pending",
        "partition": 0,
        "offset": 0,
        "schedule_ts": 4_102_444_800_000,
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


def test_get_escapes_control_characters(chronos) -> None:
    chronos("publish orders", "\x1b[2Jboo", "--id", "a", "--meta", "k=v")
    out = chronos("get orders a").out
    assert "payload      \\x1b[2Jboo\n" in out
    assert "meta         k=v\n" in out


def test_an_unknown_id_is_not_found(chronos) -> None:
    assert (
        chronos("get orders zz", code=Exit.NOT_FOUND).err
        == 'error: topic "orders" has no event "zz"\n'
    )


# ---- consume ---------------------------------------------------------------------------------------


@pytest.fixture
def five(chronos) -> None:
    """Publish five events, and wait until they have fired."""
    for n in range(5):
        chronos(f"publish orders p{n} --id {n} --at 1970-01-01T00:00:00.005Z --key k")
    chronos("consume orders --group other --count 5")


def acked(chronos) -> int:
    """Return how many of the five events are acked. They must be the first ones."""
    [group] = chronos("group show orders g --json").json
    assert group["partitions"][0]["position"] == 5 - group["lag"]
    return 5 - group["lag"]


@pytest.mark.long
@pytest.mark.usefixtures("five")
def test_consume_prints_and_acks_until_idle(chronos, monkeypatch) -> None:
    next_batch = consume._next_batch
    received = []

    async def idle_only_at_the_end(events, size, idle_s):
        """Do not take a slow machine for an idle topic."""
        batch = await next_batch(events, size, idle_s if len(received) == 5 else None)
        received.extend(batch or ())
        return batch

    monkeypatch.setattr(consume, "_next_batch", idle_only_at_the_end)
    events = chronos("consume orders --group g --until-idle 0.01 --json").json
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
        "lateness_ms": NOW_MS,
        "key": "k",
        "meta": {},
        "payload": "p3",
    }
    assert acked(chronos) == 5


@pytest.mark.usefixtures("five")
def test_consume_stops_at_the_count(chronos, broker) -> None:
    line = chronos("consume orders --group g --count 3").lines[2]
    assert re.fullmatch(r"1970-01-01T00:00:00.005Z  \+\d+ms  0/2  2  key=k  p2", line)
    assert acked(chronos) == 3
    assert broker.options == {"group": "g", "credits": 3, "mode": None, "start": "earliest"}


@pytest.mark.long
@pytest.mark.usefixtures("five")
def test_consume_with_no_ack_requests_all_credits_and_acks_nothing(chronos, broker) -> None:
    argv = ["consume", "orders", "--group", "g", "--no-ack", "--count", "5"]
    chronos(*argv, "--mode", "shared", "--start", "1970-01-01T00:00:01Z")
    assert acked(chronos) == 0
    assert broker.options == {"group": "g", "credits": 5, "mode": "shared", "start": 1000}


@pytest.mark.long
@pytest.mark.usefixtures("five")
def test_consume_does_not_ack_unwritten_events(chronos, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(consume, "_BATCH_EVENTS", 2)
        patch.setattr(sys, "stdout", HalfClosed())
        chronos("consume orders --group g", code=Exit.BROKEN_PIPE)
    assert acked(chronos) == 2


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
def test_consume_usage_errors(argv: list[str], message: str, chronos) -> None:
    assert message in chronos("consume orders", *argv, code=Exit.USAGE).err


# ---- connection ------------------------------------------------------------------------------------


def refusing(error):
    def connect(*_, **__):
        raise error

    return connect


@pytest.mark.parametrize("ending", ["", f"; {START_ADVICE}"])
def test_an_unreachable_node_exits_with_code_4(capsys: pytest.CaptureFixture[str], ending) -> None:
    message = f"cannot connect to 127.0.0.1:9000: connection refused{ending}"
    connect = refusing(ConnectionLost(message))
    assert run(["topic", "list"], connect=connect) is Exit.UNREACHABLE
    assert capsys.readouterr().err == (
        "error: cannot connect to 127.0.0.1:9000: connection refused; start a node with"
        " chronos-node, or name a running one with --server HOST:PORT\n"
    )


def test_an_overloaded_node_exits_with_code_6() -> None:
    assert run(["topic", "list"], connect=refusing(Overloaded("x"))) is Exit.TRY_AGAIN


def test_the_last_server_flag_wins_and_flags_override_the_environment(
    broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(["topic", "list"], connect=broker.connect)
    assert broker.dialled == ("127.0.0.1:9000", 10)
    monkeypatch.setenv("CHRONOS_SERVER", "variable:1")
    monkeypatch.setenv("CHRONOS_TIMEOUT", "2.5")
    used = []
    before = ["--server", "before:1"]
    after = ["--server", "after:1"]
    for outer, inner in ([], []), (before, []), (before, after):
        run([*outer, "topic", "list", *inner], connect=broker.connect)
        used.append(broker.dialled)
    assert used == [("variable:1", 2.5), ("before:1", 2.5), ("after:1", 2.5)]


def test_group_events_lists_the_running_jobs_and_cancel_stops_one(broker, chronos) -> None:
    for name in ("first", "second", "buffered"):
        chronos("publish orders x --id", name)
    with sync.connect(broker._node.address) as db, db.consume("orders", group="g") as events:
        first = events.receive(10)
        second = events.receive(10)
        chronos("pending cancel orders second --running")
        assert second.wait_for_stop(10)
        assert not first.stop_requested
        lines = chronos("group events orders g").lines
    assert [line.split()[0] for line in lines] == ["first", "second"]
    assert re.search(r"running, attempt 1, on .* since .* by anonymous \(.*s\)$", lines[1])


def test_a_spring_rule_is_put_with_a_warning(chronos):
    chronos("topic create invoices")
    printed = chronos("schedule put monthly invoices x --cron", "0 0 12 1-7 * MON")
    assert "write '0 0 12 * * MON#1'" in printed.err
