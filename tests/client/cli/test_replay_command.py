"""`chronos replay` against an in-process node."""

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest
from trio.testing import MockClock

from chronosdb.client import Client
from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from tests.support.in_process import START_MS, broker

#: A time in 2096, beyond the test node's clock whatever the machine's uptime.
FAR_MS = 4_000_000_000_000

Lines = Callable[..., list[str]]


@asynccontextmanager
async def connect(_addresses: str, *, timeout: float) -> AsyncIterator[Client]:  # noqa: ASYNC109
    """Connect to a node with three events, of which "b" has fired."""
    assert timeout
    async with broker(MockClock()) as node, node.library(timeout_s=60) as db:
        await db.create_topic("orders")
        hour_ms = 3_600_000
        await db.publish("orders", b"one", message_id="a", at=FAR_MS, key=b"k", meta={"n": 1})
        await db.publish("orders", b"\xff", message_id="b", at=START_MS - hour_ms)
        await db.publish("orders", b"three", message_id="c", at=FAR_MS - hour_ms, key=b"\xfe")
        async with db.consume("orders", group="g") as events:
            await anext(aiter(events))
        yield db


@pytest.fixture
def chronos(capsys: pytest.CaptureFixture[str]) -> Lines:
    """Return a function that runs `chronos replay orders` and returns its output lines."""

    def call(*words: str, code: Exit = Exit.OK) -> list[str]:
        assert run(["replay", "orders", *words], connect=connect) is code
        out, err = capsys.readouterr()
        assert bool(err) == (code is not Exit.OK)
        return (err or out).splitlines()

    return call


def names(lines: list[str]) -> list[str]:
    return [json.loads(line)["message_id"] for line in lines]


@pytest.mark.long
def test_replay_orders_and_filters(chronos: Lines) -> None:
    assert names(chronos("--json")) == ["a", "b", "c"]
    assert names(chronos("--json", "--start", "1", "--end", "2")) == ["b"]
    assert names(chronos("--json", "--by", "scheduled")) == ["b", "c", "a"]
    assert names(chronos("--json", "--by", "scheduled", "--start", str(START_MS))) == ["c", "a"]
    assert names(chronos("--json", "--by", "fired", "--partition", "0")) == ["b"]
    assert names(chronos("--json", "--by", "published", "--end", "2030-01-01T00:00:00Z")) == []
    assert names(chronos("--json", "--key", "k")) == ["a"]
    assert names(chronos("--json", "--limit", "2")) == ["a", "b"]
    assert names(chronos("--json", "--follow", "--limit", "3")) == ["a", "b", "c"]
    assert names(chronos("--json", "--by", "scheduled", "--speed", "1e9")) == ["b", "c", "a"]


def test_replay_text_and_json_output(chronos: Lines) -> None:
    assert chronos("--by", "scheduled") == [
        "2030-03-17T16:46:40.000Z  0/1  b  base64:/w==",
        "2096-10-02T06:06:40.000Z  0/2  c  key=base64:/g==  three",
        "2096-10-02T07:06:40.000Z  0/0  a  key=k  n=1  one",
    ]
    [line] = chronos("--json", "--by", "fired")
    event = json.loads(line)
    assert event.pop("fired_ts") >= event["published_ts"]
    assert event.pop("published_ts") >= START_MS
    assert event == {
        "topic": "orders",
        "message_id": "b",
        "state": "fired",
        "partition": 0,
        "offset": 1,
        "position": 0,
        "schedule_ts": START_MS - 3_600_000,
        "expires_ts": None,
        "key": None,
        "meta": {},
        "payload_b64": "/w==",
    }


def test_due_time_zero_is_printed_as_the_epoch(capsys: pytest.CaptureFixture[str]) -> None:

    @asynccontextmanager
    async def with_zero(addresses: str, *, timeout: float) -> AsyncIterator[Client]:  # noqa: ASYNC109
        async with connect(addresses, timeout=timeout) as db:
            await db.publish("orders", b"now", message_id="zero", at=0)
            yield db

    words = ["replay", "orders", "--by", "scheduled", "--limit", "1"]
    assert run(words, connect=with_zero) is Exit.OK
    assert capsys.readouterr().out == "1970-01-01T00:00:00.000Z  0/3  zero  now\n"


def test_follow_resumes_after_an_outage_longer_than_the_timeout(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, clock: MockClock
) -> None:
    monkeypatch.setattr(anyio, "run", partial(anyio.run, backend_options={"clock": clock}))

    @asynccontextmanager
    async def restarted(_addresses: str, *, timeout: float) -> AsyncIterator[Client]:  # noqa: ASYNC109
        async with broker(clock) as node, node.library(timeout_s=timeout) as db:
            await db.create_topic("orders", 2)
            for name in "abc":
                await db.publish("orders", b"", message_id=name)

            async def restart() -> None:
                await anyio.sleep(0.5)
                await node.stop()
                await anyio.sleep(4 * timeout)
                await node.start()
                async with node.library() as other:
                    await other.publish("orders", b"", message_id="d")

            async with anyio.create_task_group() as tasks:
                tasks.start_soon(restart)
                yield db

    words = ("replay", "orders", "--follow", "--limit", "4", "--json", "--timeout", "0.2")
    assert run(words, connect=restarted) is Exit.OK
    found = names(capsys.readouterr().out.splitlines())
    assert sorted(found) == ["a", "b", "c", "d"]
    assert found[-1] == "d"


@pytest.mark.parametrize(
    ("words", "code", "why"),
    [
        (("--start", "2030-01-01T00:00:00Z"), Exit.USAGE, "must be an integer with --by offset"),
        (("--by", "fired", "--end", "noon"), Exit.USAGE, "'--end'"),
        (("--by", "colour"), Exit.USAGE, "colour"),
        (("--by", "scheduled", "--follow"), Exit.USAGE, "cannot follow"),
        (("--partition", "9"), Exit.NOT_FOUND, "has 1 partitions"),
    ],
)
def test_invalid_options_print_one_error_line(
    chronos: Lines, words: tuple[str, ...], code: Exit, why: str
) -> None:
    [line] = chronos(*words, code=code)
    assert why in line
