"""A transaction commits its ack and effects together, once, and only under a lease (I20)."""

import datetime as dt
from array import array
from contextlib import nullcontext, suppress

import pytest
import trio

from chronosdb.client import (
    Conflict,
    Event,
    InvalidArgument,
    LeaseLost,
    NotFound,
    Reject,
    Timeout,
    Worker,
)
from chronosdb.node.partition.stored.records import Kind
from chronosdb.testing import Broker
from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_PAYLOAD_BYTES, MAX_TRANSACTION_EFFECTS
from tests.node.transactions.support import forward, letters, partition_of, stage, stored
from tests.support.in_process import START_MS
from tests.support.raw_client import event as row


@pytest.mark.long
@pytest.mark.parametrize("topic", ["t", "out"])
async def test_all_effects_and_the_ack_survive_a_crash(autojump_clock, topic):
    async with stage(autojump_clock, out={"partitions": 3}, record_cache_bytes=0) as (
        node,
        db,
        events,
    ):
        await db.publish(topic, "timeout", message_id="timeout", key="k", after=60)
        await db.publish(topic, "plan", message_id="plan", after=60)
        async with (await anext(events)).transaction() as tx:
            tx.publish(topic, json=[1], after=dt.timedelta(hours=1))
            tx.cancel(topic, "timeout")
            tx.cancel(topic, tx.publish(topic, "withdrawn", after=60))
            tx.cancel(topic, "unknown")
            tx.reschedule(topic, "plan", after="1d")
        await node.crash()
        await node.start()
        await trio.sleep(2)
        for listing in (db.pending(topic), db.replay(topic, by="scheduled", start=START_MS + 9000)):
            found = [(one.payload, (one.schedule_ts - START_MS) // 1000) async for one in listing]
            assert found == [(b"[1]", 3600), (b"plan", 86_400)]
        assert (await db.group("t", "g")).lag == 0


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        (lambda _: 1 / 0, ZeroDivisionError),
        (lambda tx: tx.cancel("missing", "a"), NotFound),
        (lambda tx: tx.publish("out", b"", after=61), InvalidArgument),
        (lambda tx: tx.publish("out", bytes(400_000)), InvalidArgument),
    ],
)
async def test_an_error_commits_nothing_and_nacks(autojump_clock, mistake, error):
    settings = {"max_attempts": 1, "segment_bytes": 1_000_000, "out": {"max_delay_ms": 60_000}}
    async with stage(autojump_clock, **settings) as (_, db, events):
        with pytest.raises(error):  # noqa: PT012
            async with (await anext(events)).transaction() as tx:
                tx.publish("t", b"local")
                tx.publish("out", b"remote")
                mistake(tx)
        assert await stored(db, "t") == [b"0"]
        assert await stored(db) == []
        assert [one.reason.split(":")[0] for one in await letters(db, "t")] == [error.__name__]


@pytest.mark.parametrize("cause", ["timeout", "crash", "reset"])
async def test_a_zombie_commits_nothing(autojump_clock, cause):
    async with stage(autojump_clock, ack_timeout_ms=5000) as (node, db, events):
        zombie = await anext(events)
        if cause == "crash":
            await node.crash()
            await trio.sleep(6)
            await node.start()
        elif cause == "reset":
            await trio.sleep(0.01)
            await db.reset_group("t", "g", to="earliest", force=True)
        current = await anext(events)
        assert (current.attempt == zombie.attempt) == (cause != "timeout")
        with pytest.raises(LeaseLost):
            await forward(zombie)
        assert await stored(db) == []
        await forward(current)
        assert await stored(db) == [b"0"]


async def test_a_commit_whose_response_is_lost_gets_the_same_answer(autojump_clock):
    async with stage(autojump_clock) as (node, db, events), trio.open_nursery() as nursery:
        event = await anext(events)
        source = partition_of(node, "t")
        lost = []
        commit = source.commit
        source.commit = lambda transaction, fired, _outcome: commit(transaction, fired, lost.append)

        async def crash():
            await trio.sleep(1)
            await node.crash()
            await node.start()

        nursery.start_soon(crash)
        assert (await forward(event)).committed_ts == lost[0].committed_ms
        assert await stored(db) == [b"0"]


async def test_a_commit_whose_result_has_expired_is_not_reported_as_refused(autojump_clock):
    settings = {"dedup_window_ms": 1000, "checkpoint_interval_ms": 200}
    async with (
        stage(autojump_clock, **settings) as (node, db, events),
        trio.open_nursery() as nursery,
    ):
        event = await anext(events)
        source = partition_of(node, "t")
        commit = source.commit
        source.commit = lambda transaction, fired, _outcome: commit(
            transaction, fired, lambda _: None
        )

        async def forget_and_crash():
            await trio.sleep(2)
            await db.publish("t", b"moves the window", after=3600)
            await trio.sleep(1)
            await node.end_process()
            node.disk.crash()  # Unlike `node.crash`, this keeps the last checkpoint.
            await node.start()

        nursery.start_soon(forget_and_crash)
        with pytest.raises(Timeout, match="only for its dedup window"):
            await forward(event)
        assert await stored(db) == [b"0"]


async def raw_commit(client, token, subscription=7):
    leases = memoryview(array("q", [0, 1, 1]).tobytes())
    effect = m.TopicEffects("t", b"\0", memoryview(encode_batch([row(f"by {token}")])))
    try:
        await client.call(
            m.Commit, "t", "g", 0, subscription, 0, leases, bytes([token]) * 16, [effect]
        )
    except LeaseLost:
        return False
    return True


async def test_a_delayed_frame_cannot_commit_after_a_refusal(node, client):
    await client.publish(row("a"))
    await client.call(m.Subscribe, 7, "t", "g", "shared", "earliest", 1)
    await client.next_event()
    assert not await raw_commit(await node.connect(), 1, None)
    assert not await raw_commit(client, 1)
    assert await raw_commit(client, 2)


async def test_of_two_commits_in_one_write_only_one_counts(autojump_clock):
    async def race(event):
        with suppress(LeaseLost):
            await forward(event)

    async with stage(autojump_clock) as (node, db, events):
        event = await anext(events)
        committer = partition_of(node, "t")._committer
        committer.pause(True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(race, event)
            nursery.start_soon(race, event)
            await trio.sleep(0.1)
            committer.pause(False)
        assert await stored(db) == [b"0"]


@pytest.mark.parametrize("third", ["out", "missing"])
async def test_concurrent_transactions_share_a_request_but_not_a_failure(autojump_clock, third):
    async def copy(event):
        with suppress(NotFound):
            async with event.transaction() as tx:
                tx.publish(third if event.payload == b"3" else "out", event.payload)

    async with stage(autojump_clock, inputs=6) as (node, db, events):
        async with trio.open_nursery() as nursery:
            for event in await anext(events.batches()):
                nursery.start_soon(copy, event)
        kinds = [record.kind for record in partition_of(node, "t").history().log.scan()]
        found = b"".join(sorted(await stored(db))), kinds.count(Kind.ATOMIC)
        assert found == ((b"012345", 1) if third == "out" else (b"01245", 5))


@pytest.mark.long
async def test_a_batch_commits_by_partition_and_keeps_its_leases(autojump_clock):
    async with stage(autojump_clock, inputs=20, topic={"partitions": 2}) as (_, db, events):
        await trio.sleep(1)
        batch = await anext(events.batches())
        with pytest.raises(InvalidArgument, match="by_partition"):
            batch.transaction()
        for number, part in enumerate(batch.by_partition()):
            async with part.transaction() as tx:
                await trio.sleep(45 * number)
                tx.publish("out", json=len(part))
        assert sum(map(int, await stored(db))) == 20
        assert (await db.group("t", "g")).lag == 0


async def test_the_same_id_again_changes_nothing(autojump_clock):
    async with stage(autojump_clock, inputs=0) as (node, db, _):
        async with db.transaction(id="checkout-7") as first:
            message_id = first.publish("out", b"first")
        assert await db.get("out", message_id)
        await node.restart()
        async with db.transaction(id="checkout-7") as again:
            again.publish("t", b"again")
        assert first.duplicate is False
        assert again.duplicate is True
        assert again.committed_ts == first.committed_ts
        assert await stored(db, "t") == []
        with pytest.raises(RuntimeError, match="has ended"):
            again.publish("t", b"late")


@pytest.mark.long
async def test_the_largest_transaction_commits_and_a_larger_one_is_refused(autojump_clock):
    async with stage(autojump_clock, inputs=0) as (_, db, _):
        async with db.transaction() as tx:
            tx.publish("out", bytes(MAX_PAYLOAD_BYTES), after=60)
            with pytest.raises(InvalidArgument, match="bytes, but at most 6,291,456"):
                tx.publish("out", bytes(MAX_PAYLOAD_BYTES))
            for _ in range(MAX_TRANSACTION_EFFECTS - 1):
                tx.publish("out", b"", after=60)
            with pytest.raises(InvalidArgument, match="10,001 effects"):
                tx.cancel("out", "a")
        assert await db.count_pending("out") == MAX_TRANSACTION_EFFECTS


@pytest.mark.long
async def test_worker_handlers_commit_reject_and_time_out(autojump_clock):  # noqa: ARG001
    worker = Worker()

    @worker.handler("t", group="g", timeout=5, concurrency=4)
    async def first(event):
        with trio.move_on_after(1 if event.payload == b"gives up" else 60):
            async with event.transaction() as tx:
                tx.publish("next", event.payload, after=3600)
                if event.payload == b"bad":
                    raise Reject("unusable")
                await trio.sleep(0 if event.payload == b"good" else 30)

    @worker.handler("next", group="g")
    def second(event):
        with event.transaction() as tx:
            tx.publish("out", event.payload)

    async with Broker(max_attempts=2) as node, node.connect() as db, trio.open_nursery() as nursery:
        for topic in ("t", "next", "out"):
            await db.create_topic(topic)
        for payload in ("good", "bad", "slow", "gives up"):
            await db.publish("t", payload)
        nursery.start_soon(worker.run, db)
        await trio.sleep(20)
        await node.advance(hours=1)
        assert await stored(db) == [b"good"]
        attempts = {one.payload: one.attempts for one in await letters(db, "t")}
        assert attempts == {b"bad": 1, b"slow": 2, b"gives up": 2}
        nursery.cancel_scope.cancel()


async def test_a_publish_after_the_cancel_of_its_id_fails_the_transaction(autojump_clock):
    async with stage(autojump_clock, out={"partitions": 3}) as (_, db, _):
        await db.publish("out", "x", message_id="timer", after=60)
        with pytest.raises(Conflict, match="'timer' to 'out' would store nothing"):  # noqa: PT012
            async with db.transaction() as tx:
                tx.cancel("out", "timer")
                tx.publish("out", "x", message_id="timer", after=60)
        assert (await db.get("out", "timer")).state == "pending"


async def test_an_event_that_publishes_its_own_id_is_not_acked(autojump_clock):
    async with stage(autojump_clock) as (_, _, events):
        event = await events.receive(1)
        with pytest.raises(Conflict, match="pass replace=True"):
            async with event.transaction() as tx:
                tx.publish("t", event.payload, message_id=event.message_id, after=60)
        assert (await events.receive(10)).attempt == 2


async def test_a_commit_that_is_repeated_does_not_fail_on_its_own_events(autojump_clock):
    async with stage(autojump_clock) as (_, db, _):
        for is_repeat in False, True:
            async with db.transaction(id="once") as tx:
                tx.publish("out", "x", message_id="a")
            assert tx.duplicate == is_repeat
            await trio.sleep(1)


async def test_a_publish_may_repeat_an_event_that_its_transaction_arms_again(autojump_clock):
    async with stage(autojump_clock) as (_, db, _):
        await db.publish("out", "x", message_id="timer")
        async with db.transaction() as tx:
            tx.publish("out", "x", message_id="timer", after=60, replace=True)
            tx.publish("out", "x", message_id="timer", after=60)
        assert await db.count_pending("out") == 1


async def test_a_relayed_publish_that_stores_nothing_is_only_logged(autojump_clock, caplog):
    async with stage(autojump_clock) as (_, db, _):
        await db.publish("out", "x", message_id="a")
        for _ in range(2):
            async with db.transaction(id="again") as tx:
                tx.publish_many("out", [Event(payload=b"x", message_id="a")], called_ts=START_MS)
        [warning] = [one for one in caplog.records if one.name == "chronosdb.transaction"]
        assert "'a' to 'out', which stores nothing" in warning.getMessage()


@pytest.mark.long
@pytest.mark.parametrize(("payload", "is_dropped"), [("x", True), ("y", False)])
async def test_a_free_id_is_refused_only_with_the_ended_events_content(
    autojump_clock, payload, is_dropped
):
    async with stage(autojump_clock, out={"partitions": 3, "dedup_window_ms": 60_000}) as (
        _,
        db,
        _,
    ):
        at = dt.datetime.fromtimestamp(START_MS / 1000 + 100, dt.UTC)
        await db.publish("out", "x", message_id="timer", at=at)
        await trio.sleep(110)
        with pytest.raises(Conflict) if is_dropped else nullcontext():
            async with db.transaction() as tx:
                tx.publish("out", payload, message_id="timer", at=at)
        assert await stored(db) == ([b"x"] if is_dropped else [b"x", b"y"])
