"""`chronos bench`: its statistics, and the command against an in-process node."""

import json
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
from trio.testing import MockClock

from chronosdb.client import Client
from chronosdb.client.cli.app import run
from chronosdb.client.cli.bench import Bench, Load
from chronosdb.client.cli.bench_stats import Round, Spread, spreads
from chronosdb.client.cli.exits import Exit, Failure
from tests.support.in_process import topic_broker

Lines = Callable[..., list[str]]


def test_a_round_counts_missing_repeated_and_early_events() -> None:
    one = Round(3, first_offset=10)
    for offset in (11, 10, 11, 9, 13):
        one.received(offset, 5)
    assert one.missing == 1
    assert one.repeated == 3
    assert one.early == 0
    one.received(12, -1)
    assert one.missing == 0
    assert one.early == 1


def test_a_round_reports_rates_and_lateness_quantiles() -> None:
    one = Round(1000, first_offset=0, publish_s=0.5, deliver_s=2.0)
    for offset in range(1000):
        one.received(offset, 40 if offset == 999 else 7 if offset >= 989 else 1)
    assert one.figures() == {
        "published_per_s": 2000,
        "delivered_per_s": 500,
        "lateness_p50_ms": 1,
        "lateness_p99_ms": 7,
        "lateness_p99.9_ms": 7,
        "lateness_max_ms": 40,
    }


def test_spread_is_median_and_range() -> None:
    rounds = [{"a": 3.0}, {"a": 1.0}, {"a": 9.0}]
    assert spreads(rounds) == {"a": Spread(3.0, 1.0, 9.0)}


@asynccontextmanager
async def connect(_addresses: str, *, timeout: float) -> AsyncIterator[Client]:  # noqa: ASYNC109
    """Connect to a node with a topic "t", and print all topic names on exit."""
    assert timeout
    async with topic_broker(MockClock()) as (node, _), node.library(timeout_s=60) as db:
        yield db
        names = [info.name for info in await db.topics()]
        sys.stdout.write(f"topics: {' '.join(names)}\n")


@pytest.fixture
def bench(capsys: pytest.CaptureFixture[str]) -> Lines:
    """Return a function that runs a small `chronos bench` and returns its output lines."""

    def call(*words: str, code: Exit = Exit.OK) -> list[str]:
        assert run(["bench", "--events", "25", "--batch", "10", *words], connect=connect) is code
        out, err = capsys.readouterr()
        return (err or out).splitlines()

    return call


def test_bench_reports_json_and_deletes_its_topic(bench: Lines) -> None:
    topics, line = bench("--json", "--rounds", "2", "--size", "3")
    assert topics == "topics: t"
    reported = json.loads(line)
    assert reported["events"] == 25
    assert reported["size"] == 3
    assert reported["repeated"] == 0
    assert reported["early"] == 0
    assert len(reported["rounds"]) == 2
    for one in (*reported["rounds"], reported["median"], reported["lowest"], reported["highest"]):
        assert one.keys() == reported["rounds"][0].keys()
        assert min(one["published_per_s"], one["delivered_per_s"]) > 0
        assert 0 <= one["lateness_p50_ms"] <= one["lateness_max_ms"]


def test_bench_prints_a_table_and_can_keep_its_topic(bench: Lines) -> None:
    topics, load, *table = bench("--keep", "--topic", "mine", "--delay", "20ms", "--size", "0")
    assert topics == "topics: mine t"
    assert load == ("3 rounds: 25 events of 0 B, 10 per request, due 20ms later; none early")
    assert [row.split("\t")[0] for row in table] == [
        "figure",
        "published per s",
        "delivered per s",
        "lateness p50 ms",
        "lateness p99 ms",
        "lateness p99.9 ms",
        "lateness max ms",
    ]


def test_bench_rejects_an_existing_topic(bench: Lines) -> None:
    assert bench("--topic", "t", code=Exit.CONFLICT) == [
        'error: topic "t" already exists; choose another --topic'
    ]


async def test_bench_fails_on_a_missing_event(clock: MockClock) -> None:
    """Another group member receives the events and never acks them."""
    async with topic_broker(clock) as (node, thief), node.library(timeout_s=600) as db:
        await thief.subscribe("bench", mode="ordered", credit=1000)
        load = Load(events=5, payload=b"", batch=5, delay_ms=0, rounds=1)
        bench = Bench(db, "t", load, lambda _nbytes, _word: None)
        with pytest.raises(ExceptionGroup) as failed:
            await bench.run()
        assert failed.group_contains(Failure, match="5 events did not arrive")
