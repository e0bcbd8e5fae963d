"""A pending event keeps its id beyond the dedup window (I5)."""

from array import array

import pytest

from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict
from tests.node.partition.support import DAY_MS, HOW, restart, saved_ids
from tests.support.in_process import START_MS, Broker, topic_broker
from tests.support.raw_client import RawClient, event

DUE_MS = START_MS + 30 * DAY_MS

pytestmark = pytest.mark.usefixtures("steady")


async def run_days(node: Broker, client: RawClient, days: int, how: str) -> None:
    """Let days pass, each with a publish and a checkpoint, then restart the node."""
    for _ in range(days):
        await node.advance(DAY_MS)
        await client.reconnect()
        await client.publish(event(f"at {node.now_ms}"))
        await node.advance(31_000)
    await restart(node, client, how)


def duplicate(reply: m.Published) -> int | None:
    """Return the original's offset if the publish was a duplicate."""
    return array("q", reply.offsets)[0] if any(reply.duplicates) else None


@pytest.mark.long
@HOW
async def test_a_pending_event_is_cancelled_by_its_id_after_the_window(node, client, how):
    await client.publish(event("far", DUE_MS), event("moved", DUE_MS), event("soon", DUE_MS))
    await run_days(node, client, 20, how)
    assert (await client.get("far")).state == "pending"
    assert duplicate(await client.publish(event("far", DUE_MS))) == 0
    with pytest.raises(Conflict, match="far"):
        await client.publish(event("far", DUE_MS, b"other"))
    moved = await client.call(m.Change, "t", 0, b"moved", DUE_MS + DAY_MS)
    assert moved.outcome == "rescheduled"
    assert (await client.call(m.Change, "t", 0, b"far", None)).outcome == "cancelled"
    await node.advance(31_000)
    assert (await client.get("far")).state == "cancelled"
    assert duplicate(await client.publish(event("far", DUE_MS, b"other"))) is None
    assert saved_ids(node, "moved", "soon") == ["moved", "soon"]


@pytest.mark.long
@HOW
async def test_the_id_is_free_and_its_row_gone_a_window_after_the_event_fired(node, client, how):
    await client.publish(event("far", DUE_MS))
    await run_days(node, client, 20, "restart")
    await node.advance(DUE_MS - node.now_ms + 1)
    await client.reconnect()
    assert (await client.get("far")).state == "fired"
    await run_days(node, client, 9, how)
    assert (await client.get("far")).state == ""
    await client.publish(event("other"))
    await node.advance(31_000)
    await client.reconnect()
    assert not saved_ids(node, "far")
    assert duplicate(await client.publish(event("far", DUE_MS + DAY_MS, b"new"))) is None
    await node.advance(31_000)
    assert saved_ids(node, "far")


@pytest.mark.long
async def test_a_late_or_repeated_change_after_the_window_reports_the_final_state(node, client):
    await client.publish(event("far", DUE_MS), event("called off", DUE_MS))
    await run_days(node, client, 20, "restart")
    for _ in range(2):
        assert (await client.call(m.Change, "t", 0, b"called off", None)).outcome == "cancelled"
    await node.advance(DUE_MS - node.now_ms - 1000)
    await node.advance(1001)
    await client.reconnect()
    for due_ms in (None, DUE_MS + DAY_MS):
        reply = await client.call(m.Change, "t", 0, b"far", due_ms)
        assert reply.outcome == "already_fired"


@pytest.mark.long
async def test_a_reused_id_does_not_expire_with_its_first_event(node, client):
    await client.publish(event("far", DUE_MS))
    await run_days(node, client, 20, "restart")
    await node.advance(DUE_MS - node.now_ms + 1)
    await client.reconnect()
    second = (await client.publish(event("far", DUE_MS + DAY_MS))).first_offset
    await node.advance(31_000)
    assert duplicate(await client.publish(event("far", DUE_MS + DAY_MS))) == second


async def test_a_window_shorter_than_a_checkpoint_leaves_no_rows_behind(clock):
    async with topic_broker(clock, topic={"dedup_window_ms": 1000}) as (node, client):
        for n in range(5):
            await client.publish(event(f"e{n}"))
            await node.advance(2000)
            await client.reconnect()
        await node.advance(61_000)  # Endings expire in spans of a minute.
        await client.reconnect()
        await client.publish(event("last"))
        await node.advance(31_000)
        assert saved_ids(node, *(f"e{n}" for n in range(5)), "last") == ["last"]
