"""The limit on all handlers of a worker together, and their priorities, in virtual time."""

import pytest
import trio

from chronosdb.client import Event, InvalidArgument, Worker

PRIORITIES = {"high": 1, "mid": 0, "other": 0, "low": -1}


@pytest.fixture
async def db(chronos_broker):
    async with chronos_broker.connect() as client:
        for topic in PRIORITIES:
            await client.create_topic(topic, ack_timeout_ms=2000, max_attempts=1)
        yield client


class Calls:
    """A worker whose calls take as many seconds as their payloads say."""

    def __init__(self, concurrency: int, **options) -> None:
        self.worker = Worker(concurrency=concurrency, grace=5)
        self.started: list[str] = []
        self.running = self.most = 0
        for topic, priority in PRIORITIES.items():
            register = self.worker.handler(
                topic, group="g", concurrency=concurrency, priority=priority, **options
            )
            register(self._call)

    async def _call(self, event) -> None:
        self.started.append(event.meta["topic"])
        self.running += 1
        self.most = max(self.most, self.running)
        try:
            await trio.sleep(float(event.payload))
        finally:
            self.running -= 1


async def publish(db, topic: str, count: int = 1, seconds: float = 1) -> None:
    await db.publish_many(topic, [Event(payload=str(seconds), meta={"topic": topic})] * count)


async def keep_busy(db, calls: int, seconds: float = 1) -> None:
    await publish(db, "low", calls, seconds)
    await trio.sleep(0.1)


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
async def test_a_backlog_runs_in_order_of_priority_within_the_limit(db, concurrency):
    calls = Calls(concurrency)
    async with calls.worker.running(db):
        await keep_busy(db, concurrency)
        for topic in ("low", "mid", "high"):
            await publish(db, topic, 10)
        await trio.sleep(40)
    assert calls.started[concurrency:] == ["high"] * 10 + ["mid"] * 10 + ["low"] * 10
    assert calls.most == concurrency


async def test_advancing_to_a_due_time_starts_a_less_urgent_event(chronos_broker, db):
    calls = Calls(1)
    async with calls.worker.running(db):
        await db.publish("low", "0", meta={"topic": "low"}, after=1)
        await chronos_broker.advance(seconds=1)
        assert calls.started == ["low"]


@pytest.mark.long
async def test_equal_priorities_take_turns(db):
    calls = Calls(1)
    async with calls.worker.running(db):
        await keep_busy(db, 1)
        await publish(db, "mid", 3)
        await publish(db, "other", 3)
        await trio.sleep(10)
    assert calls.started[1:] == ["mid", "other"] * 3


@pytest.mark.long
async def test_a_long_wait_uses_no_attempt_and_keeps_the_order(db):
    calls = Calls(1)
    async with calls.worker.running(db):
        await keep_busy(db, 1, seconds=60)
        await publish(db, "mid")
        await publish(db, "high")
        await trio.sleep(70)
    assert calls.started == ["low", "high", "mid"]


@pytest.mark.long
async def test_an_event_that_waits_for_a_turn_moves_to_an_idle_worker(db):
    busy = Calls(1)
    idle = Calls(1)
    async with busy.worker.running(db):
        await keep_busy(db, 1, seconds=4)
        await publish(db, "high")
        async with idle.worker.running(db):
            await trio.sleep(2)
    assert busy.started == ["low"]
    assert idle.started == ["high"]


@pytest.mark.long
async def test_a_timeout_frees_its_turn(db):
    calls = Calls(1, timeout=2)
    async with calls.worker.running(db):
        await keep_busy(db, 1, seconds=100)
        await publish(db, "mid")
        await trio.sleep(4)
    assert calls.started == ["low", "mid"]


async def test_a_stopping_worker_starts_nothing_that_waits(db):
    calls = Calls(1)
    async with calls.worker.running(db):
        await keep_busy(db, 1)
        await publish(db, "high")
        began = trio.current_time()
    assert calls.started == ["low"]
    assert trio.current_time() - began < 2


def test_a_priority_needs_a_shared_limit():
    with pytest.raises(InvalidArgument, match="no effect"):
        Worker().handler("high", group="g", priority=1)
