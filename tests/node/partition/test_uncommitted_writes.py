"""Uncommitted writes are invisible, and work that waits for them is not lost."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import trio

from chronosdb.node.partition.writing import producers
from chronosdb.node.partition.writing.changes import CancelManyProposal, ChangeFoundProposal
from chronosdb.node.partition.writing.proposals import AttemptsProposal, WriteProposal
from chronosdb.node.partition.writing.restore import RestoreProposal
from chronosdb.wire import messages as m
from chronosdb.wire.errors import NotLeader
from tests.node.partition.support import restart
from tests.node.replication.cluster import FIRST, batch, begin_group, publish, world
from tests.support.fixtures import fixture_of
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event
from tests.support.schedule_owner import MINUTE_MS, SECOND_MS, occurrences, owner
from tests.support.waiting import until


@pytest.mark.parametrize("by", ["offset", "published", "fired"])
async def test_a_replay_hides_events_that_are_not_committed(node, client, db, by):
    """Check guarantee I11."""
    await client.publish(event("committed"))
    node.threads.delay_s = lambda: 1.0
    request = await client.publish_later(event("written"))
    await node.wait(1500)
    shown = [e.message_id async for e in db.replay("t", by=by)]
    assert shown == ["committed"]
    await client.reply(request)
    node.threads.delay_s = float
    shown = [e.message_id async for e in db.replay("t", by=by)]
    assert shown == ["committed", "written"]


async def test_due_timers_and_overdue_publishes_fire_in_one_order(node, client):
    """Check guarantee I6."""
    await client.publish(event("due", START_MS + 1000), event("later", START_MS + 1500))
    with node.threads.held("_write"):
        await client.publish_later(event("writing", START_MS + 10_000))
        await node.advance(1)
        await node.advance(2000)
        await client.publish_later(event("late", START_MS + 1200))
        await node.advance(1)
    await client.subscribe()
    assert [d.message_id for d in await client.events(3)] == ["due", "late", "later"]


async def test_an_ack_queued_behind_a_group_reset_settles_nothing(node, client):
    """Check guarantee I8."""
    await client.publish(event("a"), event("b"))
    await client.subscribe(credit=2)
    old = await client.events(2)
    operator = await node.connect()
    with node.threads.held("_write"):
        await operator.post(m.ResetGroup(1, "t", "g", "earliest", False, True))
        await operator.drain(1)
        ack = await client.post_ack(old[0])
        await client.drain(1)
    await operator.reply(1)
    await client.reply(ack)
    await restart(node, client, "crash")
    await client.subscribe()
    assert [d.message_id for d in await client.events(2)] == ["a", "b"]


async def test_an_ack_of_a_delivery_from_before_a_restart_counts(node, client):
    """Check guarantee I8."""
    await client.publish(event("a"), event("b"), event("c"))
    await client.subscribe(credit=3)
    old = await client.events(3)
    await restart(node, client, "crash")
    again = await client.subscribe(credit=0)
    await client.ack(*(replace(delivery, subscription=again) for delivery in old[:2]))
    await client.post(m.Credit(again, 3))
    assert [d.message_id for d in await client.drain(1000)] == ["c"]


@pytest.mark.long
async def test_an_occurrence_lost_in_a_power_cut_is_published_after_the_restart(clock):
    """Check guarantee I4."""
    async with owner(clock) as one:
        await one.put(every_ms=MINUTE_MS, end_ms=START_MS + 2 * MINUTE_MS)
        with one.node.threads.held("_write"):
            await one.node.wait(MINUTE_MS + SECOND_MS)
            await one.node.crash()
        await one.crash_and_restart(SECOND_MS)
        assert occurrences(await one.receive_for(3 * MINUTE_MS)) == [START_MS + MINUTE_MS]


async def test_a_late_ack_cancels_a_waiting_dead_letter(clock):
    """Check guarantee I8."""
    async with topic_broker(clock, topic={"max_attempts": 1}) as (node, client):
        await client.publish(event("a", payload=bytes(1_200_000)))
        await client.subscribe()
        got = await client.next_event()
        await client.subscribe(topic="t.dlq")
        node.disk.capacity = node.disk.used_bytes
        await client.nack(got)
        assert await client.drain(5000) == []
        await client.ack(got)
        node.disk.capacity = 1 << 40
        assert await client.drain(60_000) == []


async def test_a_dead_letter_waits_for_space(clock):
    """Check guarantee I4."""
    async with topic_broker(clock, topic={"max_attempts": 1}) as (node, client):
        await client.publish(event("a", payload=bytes(1_200_000)))
        await client.subscribe()
        got = await client.next_event()
        await client.subscribe(topic="t.dlq")
        node.disk.capacity = node.disk.used_bytes
        await client.nack(got)
        assert await client.drain(5000) == []
        node.disk.capacity = 1 << 40
        letter = await client.next_event(within_ms=5000)
        assert letter.attempt == 1
        assert len(letter.payload) == 1_200_000
        await client.ack(letter)
        assert await client.drain(60_000) == []


two = fixture_of(world, "a", "b")


def _cancel_first(_leader, outcome):
    return ChangeFoundProposal([(0, None)], None, outcome)


def _cancel_both(_leader, outcome):
    offsets = np.array([0, 1], np.int64)
    return CancelManyProposal(offsets, range(2**62), outcome, cancel_id=None, repeated_key=b"k")


def _restore(_leader, outcome):
    one = batch("x")
    return RestoreProposal(one, {0: 0}, b"request", outcome, latest=one, barred=lambda _: set())


def _attempts(leader, outcome):
    proposal = AttemptsProposal("g", leader.history().state.groups["g"])
    proposal.add(None, b"", outcome)
    return proposal


@pytest.mark.parametrize("propose", [_cancel_first, _cancel_both, _restore, _attempts])
async def test_a_deposed_leader_refuses_each_kind_of_queued_write(two, propose):
    leader = await two.leader()
    await begin_group(leader, "g")
    outcomes = []
    leader.pause_writes(True)
    leader.submit(propose(leader, outcomes.append))
    two.change(FIRST, leader="b", epoch=2)
    await trio.sleep(1)
    assert list(map(type, outcomes)) == [NotLeader]


async def test_cancels_in_one_write_group_count_each_event_once(two):
    leader = await two.leader()
    await publish(leader, "x", "y", due_ms=START_MS + MINUTE_MS)
    outcomes = []
    for propose in (_cancel_first, _cancel_first, _cancel_both):
        leader.submit(propose(leader, outcomes.append))
    await trio.sleep(1)
    assert outcomes == [([0], 0), ([], 0), 1]


async def test_attempts_queued_behind_their_groups_deletion_are_not_written(two):
    leader = await two.leader()
    await begin_group(leader, "g")
    outcomes = []
    late = _attempts(leader, outcomes.append)
    leader.end_group("g", outcomes.append)
    await until(lambda: outcomes)
    end_lsn = leader.applied_lsn
    leader.submit(late)
    await trio.sleep(1)
    assert outcomes == [None, None]
    assert leader.applied_lsn == end_lsn


async def test_a_timeout_of_a_transaction_that_is_no_longer_open_writes_nothing(two):
    leader = await two.leader()
    end_lsn = leader.applied_lsn
    outcomes = []
    time_out = partial(producers.time_out, key=b"k", spare_id=1)
    leader.submit(WriteProposal(time_out, outcomes.append, 100, sheddable=True))
    assert await until(lambda: outcomes) == [None]
    assert leader.applied_lsn == end_lsn
