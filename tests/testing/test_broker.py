"""`chronosdb.testing.Broker`, tested through its public API."""

import datetime as dt
import threading
import time
from dataclasses import replace

import pytest
import trio

from chronosdb.client import Client, Worker
from chronosdb.node.configuration.config import ConfigError
from chronosdb.testing import START, Broker
from chronosdb.wire import epoch_ms
from tests.support.soak import soak

DAY_MS = 24 * 3_600_000
START_MS = epoch_ms(START)


async def take_all(db: Client, broker: Broker, taken: list[tuple[str, int, int]]) -> None:
    """Consume and ack events, recording each one's id, attempt and arrival time."""
    async with db.consume("t", group="g") as events:
        async for event in events:
            taken.append((event.message_id, event.attempt, broker.now_ms))
            await event.ack()


@pytest.mark.long
@pytest.mark.parametrize("days", [20, soak(365)])
async def test_events_fire_on_their_own_millisecond_while_days_pass(chronos_broker, nursery, days):
    broker = chronos_broker
    due_ms = [START_MS + n for n in (1, 9_001, DAY_MS, days // 3 * DAY_MS + 7, days * DAY_MS)]
    async with broker.connect() as db:
        await db.create_topic("t")
        for ms in due_ms:
            await db.publish("t", b"", message_id=str(ms), at=ms)
        taken: list[tuple[str, int, int]] = []
        nursery.start_soon(take_all, db, broker, taken)
        await broker.advance(days=days)
        assert taken == [(str(ms), 1, ms) for ms in due_ms]
        assert [(d.topic, d.group, d.lateness_ms) for d in broker.deliveries] == [("t", "g", 0)] * 5
        broker.assert_never_early()
        nursery.cancel_scope.cancel()


@pytest.mark.long
async def test_a_periodic_task_keeps_running_while_idle_time_is_skipped(chronos_broker, nursery):
    woken_ms = []

    async def daily():
        while True:
            await trio.sleep(DAY_MS / 1000)
            woken_ms.append(chronos_broker.now_ms)

    nursery.start_soon(daily)
    await chronos_broker.advance(days=5, hours=12)
    assert len(woken_ms) == 5


async def test_nothing_is_sent_a_millisecond_before_its_time(chronos_broker, nursery):
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", after=3600)
        nursery.start_soon(take_all, db, chronos_broker, [])
        await chronos_broker.advance(minutes=59, seconds=59, ms=999)
        assert chronos_broker.deliveries == []
        await chronos_broker.advance(ms=1)
        assert len(chronos_broker.deliveries) == 1
        nursery.cancel_scope.cancel()


@pytest.mark.long
async def test_waiting_for_an_event_advances_time_automatically(chronos_broker):
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", after=3600)
        async with db.consume("t", group="g") as events:
            async for event in events:
                assert event.lateness_ms == 0
                break
        assert chronos_broker.now_ms == START_MS + 3_600_000


async def test_events_that_come_due_after_a_crash_are_delivered_after_the_restart(
    chronos_broker, nursery
):
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", message_id="a", after=60)
        await chronos_broker.crash()
        await chronos_broker.advance(hours=1)
        await chronos_broker.restart()
        taken: list[tuple[str, int, int]] = []
        nursery.start_soon(take_all, db, chronos_broker, taken)
        await chronos_broker.advance(seconds=5)
        assert [(message_id, attempt) for message_id, attempt, _ in taken] == [("a", 1)]
        nursery.cancel_scope.cancel()


async def test_restarting_a_running_node_keeps_its_events(chronos_broker):
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", message_id="a", after=60)
        await chronos_broker.restart()
        assert await db.count_pending("t") == 1


async def test_the_wall_clock_can_be_set(chronos_broker, nursery):
    """An event fired by a step forward does not count as early after a step back."""
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", after=3600)
        chronos_broker.step_clock(seconds=3600)
        await chronos_broker.advance(ms=0)
        chronos_broker.step_clock(seconds=-7200)
        assert chronos_broker.now_ms == START_MS - 3_600_000
        nursery.start_soon(take_all, db, chronos_broker, [])
        await chronos_broker.advance(ms=0)
        assert len(chronos_broker.deliveries) == 1
        chronos_broker.assert_never_early()
        nursery.cancel_scope.cancel()


async def test_retries_come_at_their_time(autojump_clock):
    assert autojump_clock.autojump_threshold == 0
    async with Broker(START_MS, ack_timeout_ms=5_000, backoff_ms=0) as broker:
        async with broker.connect() as db:
            await db.create_topic("t")
            await db.publish("t", b"")
            async with db.consume("t", group="g") as events:
                for _ in range(2):
                    await anext(events)
                    await broker.advance(seconds=5)
        assert [(d.attempt, d.sent_ms - START_MS) for d in broker.deliveries] == [
            (1, 0),
            (2, 5_000),
            (3, 10_000),
        ]


async def test_a_running_handler_keeps_its_lease_while_time_advances(chronos_broker):
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"")
        async with db.consume("t", group="g") as events, await anext(events):
            await chronos_broker.advance(minutes=4)
    assert len(chronos_broker.deliveries) == 1


async def test_assert_never_early_reports_an_early_delivery(chronos_broker):
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", message_id="a")
        async with db.consume("t", group="g"):
            await chronos_broker.advance(seconds=1)
    [delivered] = chronos_broker.deliveries
    chronos_broker.deliveries[:] = [replace(delivered, schedule_ts=delivered.sent_ms + 5)]
    with pytest.raises(AssertionError, match=r"1 of 1 deliveries were early.* by 5 ms.*'a'"):
        chronos_broker.assert_never_early()


async def test_the_broker_uses_a_clock_supplied_by_the_test(chronos_broker, mock_clock):
    assert trio.lowlevel.current_clock() is mock_clock
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", after=60)
        async with db.consume("t", group="g"):
            await chronos_broker.advance(minutes=1)
    assert [d.lateness_ms for d in chronos_broker.deliveries] == [0]


async def test_a_second_broker_begins_at_its_own_time(autojump_clock):
    assert autojump_clock.autojump_threshold == 0
    for _ in range(2):
        async with Broker() as broker:
            assert broker.now_ms == START_MS
            await trio.sleep(5.0007)


async def test_time_does_not_go_back(chronos_broker):
    with pytest.raises(ValueError, match=r"1000 ms in the past.*step_clock"):
        await chronos_broker.advance_to(START - dt.timedelta(seconds=1))


async def test_errors_are_not_wrapped_in_exception_groups(autojump_clock):
    assert autojump_clock.autojump_threshold == 0
    with pytest.raises(KeyError):
        async with Broker():
            raise KeyError
    with pytest.raises(ConfigError):
        await Broker(backoff_ms=100_000, backoff_max_ms=1).__aenter__()


def test_real_time_is_refused():

    async def test() -> None:
        async with Broker():
            pass

    with pytest.raises(RuntimeError, match=r"chronos_broker or autojump_clock"):
        trio.run(test)


async def test_advance_returns_with_the_acks_committed(chronos_broker):
    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"", after=10)
        worker = Worker()

        @worker.handler("t", group="g")
        async def handle(_text: str) -> None:
            pass

        async with worker.running(db):
            await chronos_broker.advance(seconds=10)
            assert (await db.group("t", "g")).lag == 0


@pytest.mark.long
async def test_time_passes_at_its_real_speed_while_a_thread_works(chronos_broker):
    async with chronos_broker.connect():
        before_ms = chronos_broker.now_ms
        before_s = time.monotonic()
        await trio.to_thread.run_sync(time.sleep, 0.2)
        assert chronos_broker.now_ms - before_ms <= (time.monotonic() - before_s) * 1000 + 1


@pytest.mark.parametrize("poll_s", [60, 0.02])
async def test_advance_does_not_wait_for_an_unrelated_thread(chronos_broker, nursery, poll_s):
    async def listen():
        while not await trio.to_thread.run_sync(done.wait, poll_s):
            pass

    done = threading.Event()
    before_ms = chronos_broker.now_ms
    nursery.start_soon(listen)
    await chronos_broker.advance(seconds=3)
    done.set()
    assert chronos_broker.now_ms - before_ms == 3000


@pytest.mark.long
@pytest.mark.parametrize("after", [0, 10])
async def test_advance_waits_for_the_thread_of_a_handler(chronos_broker, after):
    worker = Worker()
    handled = []

    @worker.handler("t", group="g")
    async def handle(text: str) -> None:
        await trio.to_thread.run_sync(time.sleep, 0.3)
        handled.append(text)

    async with chronos_broker.connect() as db:
        await db.create_topic("t")
        async with worker.running(db):
            await db.publish("t", "report", after=after)
            await chronos_broker.advance(seconds=10)
            assert handled == ["report"]
