"""I19 with the real client and node: only an event that a handler was given uses an attempt."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from chronosdb.client import Event
from tests.node.groups.running_jobs import RECONNECT_S
from tests.support.in_cluster import cluster
from tests.support.in_process import broker


@asynccontextmanager
async def queue(clock, count, **settings):
    """Yield a node and a client. Topic "t" has the events "0", "1", ... and a 1 s ack timeout."""
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", **{"ack_timeout_ms": 1000, "backoff_ms": 10, **settings})
        await db.publish_many("t", [Event(payload=b"", message_id=str(n)) for n in range(count)])
        yield node, db


def consume(db, topic="t", **options):
    return db.consume(topic, group="g", **{"mode": "shared", **options})


async def outcome(db, topic="t"):
    """Return the group's lag and the ids of the dead letters."""
    await trio.sleep(0.5)
    letters = [letter.message_id async for letter in db.dlq.list(topic)]
    return (await db.group(topic, "g")).lag, sorted(letters)


async def crashes(node, poison, *, concurrency=1, topics=("t",), addresses=("",)):
    """Run a worker until it is idle, or dies without a word on an event in `poison`."""

    async def work(events):
        while event := await events.receive(timeout=3):
            async with event:
                if event.message_id in poison:
                    for connection in connections:
                        connection._outgoing.push = lambda _: None
                        connection._outgoing.take_nowait()
                    life.cancel()
                await trio.sleep(0.05)

    async def subscribe(topic):
        async with consume(db, topic) as events, trio.open_nursery() as handlers:
            for _ in range(concurrency):
                handlers.start_soon(work, events)

    with trio.CancelScope() as life:
        async with node.library() as db, trio.open_nursery() as nursery:
            connections = [await db._cluster.node(address) for address in addresses]
            for topic in topics:
                nursery.start_soon(subscribe, topic)
                await trio.sleep(0.01)
    await trio.sleep(RECONNECT_S + 0.1)
    return life.cancel_called


@pytest.mark.long
@pytest.mark.parametrize(("concurrency", "partitions"), [(1, 1), (8, 1), (8, 3)])
async def test_events_that_kill_workers_are_dead_lettered_alone(
    autojump_clock, concurrency, partitions
):
    async with queue(autojump_clock, 20, max_attempts=1, partitions=partitions) as (node, db):
        died = [await crashes(node, {"3", "5"}, concurrency=concurrency) for _ in range(7)]
        assert not died[-1]
        assert await outcome(db) == (0, ["3", "5"])


async def test_the_buffer_of_a_crashed_worker_is_cancelled_as_a_retry(autojump_clock):
    async with queue(autojump_clock, 2) as (node, db):
        assert await crashes(node, {"0"})
        assert (await db.cancel("t", "1", queued=True)).outcome == "already_fired"
        assert (await db.cancel("t", "1", retries=True)).outcome == "partly_cancelled"
        assert await outcome(db) == (1, [])


@pytest.mark.long
async def test_a_crash_counts_if_the_lease_ends_before_the_wait_for_a_reconnect(autojump_clock):
    async with queue(autojump_clock, 5, max_attempts=1, ack_timeout_ms=300) as (node, db):
        died = [await crashes(node, {"3"}) for _ in range(5)]
        assert not died[-1]
        assert await outcome(db) == (0, ["3"])


@pytest.mark.long
async def test_isolation_spans_the_nodes_of_a_cluster(autojump_clock):
    async with cluster(autojump_clock) as nodes, nodes.library() as db:
        await nodes.topic(max_attempts=1)
        await db.publish_many("t", [Event(payload=b"", message_id=str(n)) for n in range(12)])
        addresses = [f"{name}:9000" for name in nodes.nodes]
        for _ in range(4):
            await crashes(nodes, {"5"}, concurrency=12, addresses=addresses)
        assert await outcome(db) == (0, ["5"])


@pytest.mark.long
async def test_a_crash_is_not_blamed_on_another_topic(autojump_clock):
    async with queue(autojump_clock, 1, max_attempts=1) as (node, db):
        await db.create_topic("u", max_attempts=1)
        await db.publish("u", b"", message_id="poison")
        for _ in range(4):
            await crashes(node, {"poison"}, topics=("t", "u"))
        assert await outcome(db) == (0, [])
        assert await outcome(db, "u") == (0, ["poison"])


@pytest.mark.long
async def test_failures_by_crash_survive_a_node_restart(autojump_clock):
    async with queue(autojump_clock, 1, max_attempts=2) as (node, db):
        for _ in range(2):
            assert [await crashes(node, {"0"}) for _ in range(3)] == [True] * 3
            await node.restart()
        assert await outcome(db) == (0, ["0"])


async def test_crashes_do_not_keep_raising_the_attempt_of_buffered_events(autojump_clock):
    async with queue(autojump_clock, 2) as (node, db):
        for _ in range(4):
            await crashes(node, {"0"})
        async with consume(db) as events:
            await (await anext(events)).ack()
            assert (await anext(events)).attempt == 2


async def test_an_unhandled_error_outside_a_with_block_counts_as_a_crash(autojump_clock):
    async with queue(autojump_clock, 3, max_attempts=1) as (_, db):
        for _ in range(4):
            with suppress(ZeroDivisionError):
                async with consume(db) as events:
                    while event := await events.receive(timeout=1):
                        assert 1 / int(event.message_id)
                        await event.ack()
        assert await outcome(db) == (0, ["0"])


async def test_a_blocked_event_loop_fails_no_buffered_event(autojump_clock):
    async with queue(autojump_clock, 10, max_attempts=1) as (_, db), consume(db) as events:
        seen = set()
        while event := await events.receive(timeout=3):
            async with event:
                seen.add(event.message_id)
                autojump_clock.jump(1.3)
        assert len(seen) == 10


async def test_a_dropped_event_fails_after_each_ack_timeout(autojump_clock):
    async with queue(autojump_clock, 1, max_attempts=2) as (_, db), consume(db) as events:
        assert [(await anext(events)).attempt for _ in range(2)] == [1, 2]
        assert await events.receive(timeout=3) is None
        assert await outcome(db) == (0, ["0"])


async def test_cancellation_is_no_failure_and_the_buffer_keeps_its_attempt(autojump_clock):
    async with queue(autojump_clock, 2, max_attempts=1) as (_, db):
        for _ in range(4):
            with trio.move_on_after(0.5):
                async with consume(db) as events, await anext(events):
                    await trio.sleep_forever()
        async with consume(db) as events:
            assert [(await anext(events)).attempt for _ in range(2)] == [5, 1]


@pytest.mark.parametrize("cancelled", [True, False])
async def test_ending_the_client_under_a_running_handler_is_no_crash(autojump_clock, cancelled):
    attempts = []

    async def work(own, task_status):
        async with consume(own) as events, await anext(events) as event:
            attempts.append(event.attempt)
            task_status.started()
            await trio.sleep_forever()

    async with queue(autojump_clock, 1, max_attempts=1) as (node, db):
        for _ in range(3):
            async with trio.open_nursery() as nursery:
                async with node.library() as own:
                    await nursery.start(work, own)
                    await trio.sleep(0.01)
                    if cancelled:
                        nursery.cancel_scope.cancel()
                        await trio.sleep_forever()
                nursery.cancel_scope.cancel()
            await trio.sleep(1)  # A crash counts only after the wait for a reconnect.
        assert attempts == [1, 2, 3]
        assert await outcome(db) == (1, [])


async def test_a_member_that_polls_gets_the_buffer_of_a_busy_member(autojump_clock):
    async with (
        queue(autojump_clock, 5) as (_, db),
        consume(db) as busy,
        await anext(busy),
        consume(db) as polling,
    ):
        assert await polling.receive(timeout=0) is None
        await trio.sleep(0.5)
        assert (await polling.receive(timeout=0)).message_id == "3"


@pytest.mark.long
@pytest.mark.parametrize(("mode", "partitions"), [("shared", 1), ("shared", 4), ("ordered", 4)])
async def test_idle_members_get_the_buffer_of_a_busy_member(autojump_clock, mode, partitions):
    attempts = []

    async def work():
        async with consume(db, mode=mode) as events:
            async for event in events:
                async with event:
                    await trio.sleep(1)
                attempts.append(event.attempt)

    async with (
        queue(autojump_clock, 40, partitions=partitions, ack_timeout_ms=30_000) as (_, db),
        trio.open_nursery() as nursery,
    ):
        for _ in range(4):
            nursery.start_soon(work)
            await trio.sleep(0.2)
        await trio.sleep(12 if mode == "shared" else 18)
        nursery.cancel_scope.cancel()
    assert attempts == [1] * 40


async def test_events_that_expire_in_the_buffer_are_not_handed_out(autojump_clock):
    async with queue(autojump_clock, 1, max_attempts=1) as (_, db):
        for name, seconds in (("a", 1), ("b", 9), ("c", 1), ("d", 9)):
            await db.publish("t", b"", message_id=name, expires_after=seconds)
        async with consume(db) as events:
            await trio.sleep(2)
            batch = await anext(events.batches())
            assert [event.message_id for event in batch] == ["0", "b", "d"]
            await batch.ack()
            assert await outcome(db) == (0, [])


async def test_an_event_does_not_expire_early_after_a_clock_step_back(autojump_clock):
    async with queue(autojump_clock, 0) as (node, db), consume(db) as events:
        node.step_clock(-3_600_000)
        await db.publish("t", b"", expires_after=60)
        assert (await events.receive(timeout=5)).attempt == 1


@pytest.mark.long
@pytest.mark.parametrize(("max_runtime", "limit_s"), [(None, 10), (3, 3), (25, 25)])
async def test_a_lease_is_renewed_up_to_the_maximum_runtime(autojump_clock, max_runtime, limit_s):
    async with (
        queue(autojump_clock, 2, max_attempts=1) as (_, db),
        consume(db, max_runtime=max_runtime) as events,
        await anext(events),
    ):
        await trio.sleep(limit_s - 0.5)
        assert await outcome(db) == (2, [])
        assert await outcome(db) == (1, ["0"])


async def test_a_running_event_keeps_its_lease_when_its_partition_moves(autojump_clock):
    async with (
        queue(autojump_clock, 8, partitions=2) as (_, db),
        consume(db, mode="ordered") as old,
    ):
        for _ in range(8):
            (await anext(old)).keep_alive()
        async with consume(db, mode="ordered") as new:
            assert await new.receive(timeout=5) is None


async def test_a_busy_worker_outlives_an_outage(autojump_clock):
    async with queue(autojump_clock, 1) as (node, db), consume(db) as events:
        async with await anext(events):
            await node.crash()
        await node.start()
        await trio.sleep(5)
        assert await outcome(db) == (0, [])


async def test_leaving_waits_for_background_acks_across_a_restart(autojump_clock):
    async with queue(autojump_clock, 5) as (node, db):
        async with consume(db) as events:
            batch = await anext(events.batches())
            await node.crash()
            for event in batch:
                event.ack_nowait()
            await node.start()
        assert await outcome(db) == (0, [])


async def test_a_handler_that_never_awaits_keeps_its_leases(autojump_clock):
    async with queue(autojump_clock, 20) as (_, db), consume(db) as events:
        attempts = []
        while event := await events.receive(timeout=3):
            attempts.append(event.attempt)
            autojump_clock.jump(0.2)
            event.ack_nowait()
        assert attempts == [1] * 20


async def test_dead_letter_skips_the_remaining_attempts(autojump_clock):
    async with queue(autojump_clock, 1) as (_, db), consume(db) as events:
        async with await anext(events) as event:
            await event.dead_letter("not JSON")
        await trio.sleep(0.5)
        assert [letter.reason async for letter in db.dlq.list("t")] == ["not JSON"]


async def test_close_returns_the_buffer_and_lets_the_running_event_finish(autojump_clock):
    async with queue(autojump_clock, 3) as (_, db), consume(db) as events:
        async with await anext(events), consume(db) as other:
            events.close()
            assert [event async for event in events] == []
            rest = await anext(other.batches())
            assert [(event.message_id, event.attempt) for event in rest] == [("1", 1), ("2", 1)]
            await rest.ack()
            assert await other.receive(timeout=3) is None
        assert await outcome(db) == (0, [])


async def test_polling_without_a_wait_receives_a_suspected_event(autojump_clock):
    async with queue(autojump_clock, 1) as (node, db):
        await crashes(node, {"0"})
        async with consume(db) as events:
            await trio.sleep(0.1)
            assert (await events.receive(timeout=0)).message_id == "0"


async def hang(event, transactional=False, limit=trio.move_on_after):
    with limit(0.05):
        async with event.transaction() if transactional else event:
            await trio.sleep_forever()


@pytest.mark.parametrize("transactional", [False, True])
async def test_a_timeout_around_the_block_is_a_failed_attempt(autojump_clock, transactional):
    async with queue(autojump_clock, 1, max_attempts=2) as (_, db):
        async with consume(db) as events:
            for _ in range(2):
                await hang(await events.receive(), transactional)
            assert await events.receive(timeout=0.1) is None
        assert await outcome(db) == (0, ["0"])


async def test_a_timeout_in_the_events_own_task_is_a_failed_attempt(autojump_clock):
    async with queue(autojump_clock, 1, max_attempts=2) as (_, db):
        async with consume(db, credits=1) as events, trio.open_nursery() as handlers:
            for _ in range(2):
                handlers.start_soon(hang, await events.receive())
            assert await events.receive(timeout=3) is None
        assert await outcome(db) == (0, ["0"])


async def test_a_timeout_that_ends_the_consumer_is_a_failed_attempt(autojump_clock):
    async with queue(autojump_clock, 1, max_attempts=1) as (_, db):
        with suppress(trio.TooSlowError):
            async with consume(db) as events:
                await hang(await events.receive(), limit=trio.fail_after)
        assert await outcome(db) == (0, ["0"])


@pytest.mark.parametrize("others_s", [0, 0.5])
async def test_a_shutdown_that_cancels_tasks_in_turn_uses_no_attempt(autojump_clock, others_s):
    async with queue(autojump_clock, 1, max_attempts=1) as (_, db):
        async with consume(db) as events:
            async with trio.open_nursery() as handlers:
                handlers.start_soon(hang, await events.receive())
                await trio.sleep(0.1)
                await events.receive(timeout=others_s)
            await trio.sleep(3)  # The application cleans up.
        assert await outcome(db) == (1, [])


@pytest.mark.long
async def test_an_event_that_was_only_reserved_is_never_blamed_for_a_crash(autojump_clock):
    async def die_after_starting_one(node):
        with trio.CancelScope() as life:
            async with node.library() as db, consume(db) as events:
                connection = await db._cluster.node("")
                await trio.sleep(0.1)
                for event in await events.poll(reserve=True):
                    assert event.message_id != "0" or await event.start()
                await trio.sleep(3)  # Renewals tell the node what has started.
                connection._outgoing.push = lambda _: None
                connection._outgoing.take_nowait()
                life.cancel()
        await trio.sleep(RECONNECT_S + 0.1)

    async with queue(autojump_clock, 5, max_attempts=1) as (node, db):
        for _ in range(5):
            await die_after_starting_one(node)
        assert await outcome(db) == (4, ["0"])
