from array import array
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import anyio
import pytest

from chronosdb.client import (
    Delivery,
    InvalidArgument,
    LeaseLost,
)
from chronosdb.client.consuming import settlement
from chronosdb.client.network import connection
from chronosdb.wire import messages as m
from tests.client.fake_node import pairs
from tests.client.real_node import consuming, on_real_node, settled
from tests.client.virtual_time import both_backends

#: By then, the lease of an event that was handed out has expired.
LEASE_ENDED_S = 40


@both_backends
async def test_unsettled_event_holds_only_its_own_credit() -> None:
    """The first is acked while others wait in the buffer, the rest is taken and never settled."""
    async with consuming(8, credits_=4) as (node, _, events):
        await (await anext(events)).ack()
        kept = [await anext(events) for _ in range(3)]
        assert (await anext(events)).offset == 4
        assert [ev.offset for ev in kept] == [1, 2, 3]
        assert settled(node) == {0}


@both_backends
async def test_concurrent_acks_share_a_frame() -> None:
    async with consuming(100) as (node, _, events):
        batch = await anext(events.batches())
        async with anyio.create_task_group() as tasks:
            for ev in batch:
                tasks.start_soon(ev.ack)
        assert settled(node) == set(range(100))
        assert [list(pairs(ack.runs)) for ack in node.got(m.Ack)] == [[(0, 100)]]


@both_backends
async def test_a_batch_is_acked_with_one_request_per_partition() -> None:
    async with consuming(60, partitions=3) as (node, _, events):
        await (await anext(events.batches())).ack()
        acks = node.got(m.Ack)
        assert sorted(ack.partition for ack in acks) == [0, 1, 2]
        assert sum(stop - start for ack in acks for start, stop in pairs(ack.runs)) == 60


@both_backends
async def test_batch_slice_acks_only_its_events() -> None:
    async with consuming(60, partitions=3) as (node, _, events):
        batch = await anext(events.batches())
        await batch[60:].ack()
        assert not node.got(m.Ack)
        await batch[5:25].ack()
        acks = node.got(m.Ack)
        assert sum(stop - start for ack in acks for start, stop in pairs(ack.runs)) == 20
        assert [ev.message_id for ev in batch[5:25][3:]] == [ev.message_id for ev in batch][8:25]
        assert not batch[60:]


@both_backends
async def test_acks_with_very_many_gaps_are_split_into_bounded_frames() -> None:
    with patch("chronosdb.client.consuming.attachment.MAX_RUNS", 10):
        async with consuming(100) as (node, _, events):
            batch = await anext(events.batches())
            async with anyio.create_task_group() as tasks:
                for ev in batch[::2]:
                    tasks.start_soon(ev.ack)
            assert settled(node) == set(range(0, 100, 2))
            assert [len(list(pairs(ack.runs))) for ack in node.got(m.Ack)] == [10] * 5
            await batch.ack()
            assert settled(node) == set(range(100))


@both_backends
async def test_acking_twice_is_harmless_and_returns_one_credit() -> None:
    async with consuming(8, credits_=4) as (node, _, events):
        held = [await anext(events) for _ in range(4)]
        for _ in range(3):
            await held[0].ack()
        assert sum(credit.credits for credit in node.got(m.Credit)) == 1
        assert (await anext(events)).position == 4


@both_backends
async def test_nack_redelivers_with_the_next_attempt_number() -> None:
    async with consuming(1) as (node, _, events):
        ev = await anext(events)
        await ev.nack()
        again = await anext(events)
        assert again.position == 0
        assert again.attempt == 2
        assert again.message_id == ev.message_id
        [nack] = node.got(m.Nack)
        assert nack.position == 0
        assert nack.attempt == 1
        assert nack.delay_ms is None
        assert nack.reason == ""


@both_backends
async def test_a_nack_carries_its_delay_and_reason() -> None:
    async with consuming(1) as (node, _, events):
        await (await anext(events)).nack(delay=1.5, reason="x" * 2000)
        [nack] = node.got(m.Nack)
        assert nack.delay_ms == 1500
        assert nack.reason == "x" * 1024


@both_backends
async def test_a_late_ack_counts_after_a_nack_and_its_credit_returns_once() -> None:
    async with consuming(1, credits_=2) as (node, _, events):
        ev = await anext(events)
        await ev.nack()
        await ev.ack()
        assert settled(node) == {0}
        assert sum(credit.credits for credit in node.got(m.Credit)) == 1


@both_backends
async def test_nack_and_extend_fail_after_a_lost_lease() -> None:
    async with consuming(1) as (_, _, events):
        ev = await anext(events)
        await anyio.sleep(LEASE_ENDED_S)
        with pytest.raises(LeaseLost):
            await ev.extend(30)
        with pytest.raises(LeaseLost):
            await ev.nack()


@both_backends
async def test_extend_asks_for_more_time() -> None:
    async with consuming(1) as (node, _, events):
        await (await anext(events)).extend(30)
        [extend] = node.got(m.Extend)
        assert extend.attempt == 1
        assert extend.extend_ms == 30_000
        assert list(pairs(extend.runs)) == [(0, 1)]


@pytest.mark.parametrize("seconds", [-1, float("nan"), 1e9])
@both_backends
async def test_invalid_durations_are_rejected(seconds: float) -> None:
    async with consuming(1) as (node, _, events):
        ev = await anext(events)
        for attempt in (ev.extend(seconds), ev.nack(delay=seconds)):
            with pytest.raises(InvalidArgument, match="seconds"):
                await attempt
        assert not node.got(m.Nack)


@pytest.mark.parametrize("arguments", [{"delay": b"1"}, {"reason": 5}])
@both_backends
async def test_arguments_of_other_types_are_refused(arguments: dict[str, Any]) -> None:
    async with consuming(1) as (_, _, events):
        ev = await anext(events)
        with pytest.raises(TypeError):
            await ev.nack(**arguments)
        await ev.ack()


@both_backends
async def test_batch_nack_ignores_lost_leases() -> None:
    async with consuming(5) as (node, _, events):
        batch = await anext(events.batches())
        await batch[2].extend(0.1)
        await anyio.sleep(1)
        await batch.nack(reason="all")
        assert [nack.position for nack in node.got(m.Nack)] == [0, 1, 2, 3, 4]
        assert {nack.reason for nack in node.got(m.Nack)} == {"all"}


@both_backends
async def test_a_block_that_succeeds_acks() -> None:
    async with consuming(1) as (node, _, events):
        async with await anext(events) as ev:
            assert isinstance(ev, Delivery)
        assert settled(node) == {0}


@both_backends
async def test_failing_block_nacks_and_propagates_the_error() -> None:
    async with consuming(1) as (node, _, events):
        with pytest.raises(ValueError, match="bad input"):
            async with await anext(events):
                raise ValueError("bad input")
        assert [nack.reason for nack in node.got(m.Nack)] == ["ValueError: bad input"]
        assert not settled(node)


@both_backends
async def test_a_block_that_fails_shows_its_error_even_if_the_lease_is_lost() -> None:
    async with consuming(1) as (_, _, events):
        event = await anext(events)
        await anyio.sleep(LEASE_ENDED_S)
        with pytest.raises(ValueError, match="mine"):
            async with event:
                raise ValueError("mine")


@both_backends
async def test_block_that_settles_explicitly_is_not_settled_again() -> None:
    async with consuming(2) as (node, _, events):
        async with await anext(events) as ev:
            await ev.nack(delay=60)
        with suppress(ValueError):
            async with await anext(events) as ev:
                await ev.ack()
                raise ValueError("after")
        assert len(node.got(m.Nack)) == len(node.got(m.Ack)) == 1


@on_real_node
async def test_settling_after_leaving_raises_lease_lost(db) -> None:
    await db.publish("orders", b"")
    async with db.consume("orders", group="g") as events:
        ev = await anext(events)
    for attempt in (ev.ack(), ev.nack(), ev.extend(1)):
        with pytest.raises(LeaseLost, match="will be redelivered"):
            await attempt


@both_backends
async def test_acks_in_any_order_become_few_runs() -> None:
    async with consuming(6) as (node, _, events):
        batch = await anext(events.batches())
        async with anyio.create_task_group() as tasks:
            for i in (5, 0, 1, 3):
                tasks.start_soon(batch[i].ack)
        [ack] = node.got(m.Ack)
        assert array("q", ack.runs.tobytes()).tolist() == [0, 2, 3, 4, 5, 6]


@both_backends
async def test_batch_nack_may_exceed_the_in_flight_limit() -> None:
    """Each nack is one request. Both limits are lowered to keep the test fast."""
    with (
        patch.object(connection, "MAX_IN_FLIGHT", 100),
        patch.object(settlement, "_NACKS_IN_FLIGHT", 50),
    ):
        async with consuming(230) as (node, _, events):
            batch = await anext(events.batches())
            await batch.nack(delay=5)
            assert [nack.position for nack in node.got(m.Nack)] == list(range(230))
