"""Renewal and expiry of delivery leases, which last 30 s in these tests."""

import anyio
import pytest

from chronosdb.client import Event
from chronosdb.wire import messages as m
from tests.client.fake_node import pairs
from tests.client.real_node import (
    TappedNode,
    cluster_and_client,
    consuming,
    node_and_client,
    settled,
    take,
)
from tests.client.virtual_time import block, both_backends


def renewed(node: TappedNode) -> list[tuple[int, int]]:
    """Return the position ranges of all Extend requests, in order."""
    return [run for extend in node.got(m.Extend) for run in pairs(extend.runs)]


@both_backends
async def test_buffered_events_are_renewed() -> None:
    """An event that was handed out is renewed exactly once more."""
    async with consuming(9) as (node, _, events):
        await anyio.sleep(14)
        assert renewed(node) == [(0, 9)] * 2
        await anext(events)
        await anyio.sleep(15)
        assert renewed(node) == [(0, 9)] * 2 + [(0, 1)] + [(1, 9)] * 3
        asked = {(extend.started, extend.extend_ms) for extend in node.got(m.Extend)}
        assert asked == {(False, 30_000), (True, 29_050)}


@both_backends
async def test_a_program_that_blocks_the_event_loop_renews_between_its_events() -> None:
    """Each event blocks the loop for almost a whole ack timeout."""
    async with consuming(5) as (node, _, events):
        for position in range(4):
            event = await anext(events)
            block(28)
            await event.ack()
            await anyio.wait_all_tasks_blocked()
            assert len(node.got(m.Extend)) == position + 1


@both_backends
async def test_frames_are_renewed_together() -> None:
    async with node_and_client() as (node, db), db.consume("orders", group="g"):
        for _ in range(20):
            await db.publish("orders", b"")
        await anyio.sleep(6)
        assert renewed(node) == [(0, 20)]


@pytest.mark.long
@both_backends
async def test_renewals_go_to_each_leader() -> None:
    async with cluster_and_client() as (cluster, db), db.consume("orders", group="g"):
        await db.publish_many("orders", [Event(payload=b"") for _ in range(30)])
        await anyio.sleep(6)
        assert all(renewed(cluster.leader(partition)) for partition in range(3))


@both_backends
async def test_a_quick_consumer_renews_nothing() -> None:
    async with node_and_client() as (node, db), db.consume("orders", group="g") as events:
        for _ in range(30):
            await db.publish_many("orders", [Event(payload=b"") for _ in range(10)])
            await anyio.sleep(1)
            await (await anext(events.batches())).ack()
        assert not renewed(node)


@both_backends
async def test_abandoned_delivery_frees_its_credit_when_the_lease_expires() -> None:
    async with consuming(4, credits_=2) as (_, _, events):
        began_s = anyio.current_time()
        taken = [(ev.position, ev.attempt) for ev in await take(events, 4)]
        assert taken[:2] == [(0, 1), (1, 1)]
        assert 30 <= anyio.current_time() - began_s <= 45


@both_backends
async def test_an_extended_delivery_keeps_its_credit() -> None:
    async with consuming(2, credits_=1) as (_, _, events):
        began_s = anyio.current_time()
        await (await anext(events)).extend(300)
        await anext(events)
        assert 300 <= anyio.current_time() - began_s <= 310


@both_backends
async def test_hung_application_gets_no_more_events() -> None:
    async with consuming(2, credits_=1) as (node, _, events):
        await anext(events)
        await anyio.sleep(1000)
        assert not node.got(m.Credit)


@both_backends
async def test_stalled_application_leaves_the_group_and_rejoins() -> None:
    async with consuming(9) as (node, _, events):
        event = await anext(events)
        await anyio.sleep(290)
        assert node.members == 1
        await anyio.sleep(30)
        assert not node.members
        await event.ack()
        assert settled(node) == {0}
        assert (await anext(events)).position == 1
        assert len(node.got(m.Subscribe)) == 2
