"""The consumers of the load: a steady, an ordered and a shared group."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Final

import trio

from chronosdb.client import ChronosError, ConnectionLost, LeaseLost
from tests.process.load.work import POISON, counted
from tests.process.load.world import ORDERED, SHARED, STEADY, TOPIC, World
from tests.proof.recorded_subscription import (
    RecordedBatch,
    RecordedDelivery,
    RecordedSubscription,
)

#: Longer than the node's ack timeout.
SLOW_S: Final = 2.5
#: Longer than a failover.
_JOB_S: Final = 4.0
_PAUSE_S: Final = 0.2
#: The number of events per batch to settle individually. More would make a member fall behind.
_SINGLES: Final = 50
#: Possible credit limits, as multiples of a member's batch size.
_CREDITS: Final = (1 / 6, 1, 7)

Handle = Callable[[RecordedBatch], Awaitable[None]]


async def steady(
    world: World, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Consume as the steady group's only member, on one client through all restarts."""
    async with (
        world.client("steady") as db,
        db.consume(TOPIC, group=STEADY, credits=5000) as events,
    ):
        task_status.started()
        async for batch in events.batches(500):
            with counted(world):
                await _settled(world, batch)


async def ordered(world: World, number: int) -> None:
    """Run a succession of ordered group members that occasionally nack."""
    rng = world.rng(f"ordered {number}")

    async def handle(batch: RecordedBatch) -> None:
        if rng.random() < 0.02:
            with suppress(LeaseLost):
                await batch[0].nack(delay=rng.uniform(0, 0.5))
        await _settled(world, batch)

    await _members(world, f"ordered {number}", ORDERED, rng, handle)


async def shared(world: World, number: int) -> None:
    """Run a succession of shared group members that are sometimes slow or nack."""
    rng = world.rng(f"shared {number}")
    handle = partial(_handle_shared, world, rng)
    await _members(world, f"shared {number}", SHARED, rng, handle)


async def unreliable(world: World, group: str) -> None:
    """Run a succession of members that often ack late, nack a whole batch or vanish with it."""
    world.counts["unreliable members"] += 1
    name = f"unreliable {world.counts['unreliable members']}"
    rng = world.rng(name)

    async def handle(batch: RecordedBatch) -> None:
        match rng.randrange(8):
            case 0:
                raise ConnectionLost("the member vanished")
            case 1:
                await trio.sleep(SLOW_S)
            case 2:
                await batch.nack(delay=0.1)
                return
        await _settled(world, batch)

    await _members(world, name, group, rng, handle)


async def _members(world: World, name: str, group: str, rng: Random, handle: Handle) -> None:
    """Repeatedly join, consume for a while, and leave or drop the connection."""
    mode = "shared" if group == SHARED else "ordered"
    for life in count(1):
        member = f"{name}.{life}"
        try:
            async with (
                world.line(member) as (db, cut),
                db.consume(
                    TOPIC,
                    group=group,
                    mode=mode,
                    credits=round(world.batch_size * rng.choice(_CREDITS)),
                ) as events,
            ):
                with trio.move_on_after(rng.uniform(3, 20)):
                    await _work(events, world.batch_size, handle)
                if rng.random() < 0.5:
                    cut()
        except* ChronosError as errors:
            for error in errors.exceptions:
                world.counts[f"{name.split(maxsplit=1)[0]}: {type(error).__name__}"] += 1
        await trio.sleep(rng.uniform(0, _PAUSE_S))


async def _work(events: RecordedSubscription, batch_size: int, handle: Handle) -> None:
    async for batch in events.batches(batch_size):
        await handle(batch)


async def _handle_shared(world: World, rng: Random, batch: RecordedBatch) -> None:
    kind = rng.random()
    if any(one.event.payload.startswith(POISON) for one in batch):
        await _one_by_one(world, rng, batch)
    elif kind < 0.01:
        await trio.sleep(SLOW_S)  # An ack after the timeout still counts.
        await _settled(world, batch)
    elif kind < 0.02:
        with suppress(LeaseLost):
            await batch[0].extend(SLOW_S + 1)
        await trio.sleep(SLOW_S)
        await _settled(world, batch)
    elif kind < 0.03:
        batch.begin_job()
        await trio.sleep(_JOB_S)
        await _settled(world, batch)
    elif kind < 0.06:
        await _one_by_one(world, rng, batch)
    else:
        await _settled(world, batch)


async def _one_by_one(world: World, rng: Random, batch: RecordedBatch) -> None:
    """Settle the first events individually, nacking a few. Poison events are always nacked."""
    #: The index of the first event not yet handled.
    done = 0
    async with trio.open_nursery() as nursery:
        for at, one in enumerate(batch):
            redriven = one.event.message_id.startswith("redrive-")
            poisoned = one.event.payload.startswith(POISON) and not redriven
            if at >= _SINGLES and not poisoned:
                continue
            if done < at:
                nursery.start_soon(batch[done:at].ack)
            if poisoned or rng.random() < 0.05:
                nursery.start_soon(_refused, one, rng.uniform(0, 0.3))
            else:
                nursery.start_soon(one.ack)
            done = at + 1
        if done < len(batch):
            nursery.start_soon(batch[done:].ack)
    world.counts["acked"] += len(batch)


async def _refused(one: RecordedDelivery, delay_s: float) -> None:
    with suppress(LeaseLost):
        await one.nack(delay=delay_s, reason="not now")


async def _settled(world: World, batch: RecordedBatch) -> None:
    await batch.ack()
    world.counts["acked"] += len(batch)
