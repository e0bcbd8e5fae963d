"""Steps that act on a group. `number` is its index in the program."""

from contextlib import suppress
from math import inf

import trio

from chronosdb.client import ChronosError, Conflict, NotFound
from tests.handlers.programs import name_in

STEPS = ("pause", "limit", "reset", "retry_now", "retry_letters", "new_group")


async def pause(world, span, number, seconds):
    await limit(world, span, number, "pause", 0, seconds)


async def limit(world, span, number, name, value, seconds):  # noqa: PLR0917
    """Set a control for a while."""
    group = world.program.groups[number]
    async with world.locks["hold", group.name, name]:
        span.begin_s = trio.current_time()
        await world.set_limit(group.name, name, value)
        await trio.sleep(seconds)
        await world.set_limit(group.name, name, group.limits.get(name, inf))


async def reset(world, _span, number):
    """Let a group handle everything again, while its members stay connected."""
    where = world.program.topic, world.program.groups[number].name
    await world.insist(world.db.reset_group, *where, to="earliest", force=True, despite=Conflict)


async def retry_now(world, _span, number):
    where = world.program.topic, world.program.groups[number].name
    await world.insist(world.db.retry_now, *where, despite=Conflict)


async def retry_letters(world, _span):
    await world.insist(world.db.dlq.retry, world.program.topic, despite=Conflict)


async def new_group(world, span, name):
    """Read the topic with a group of its own until that has no lag, and delete the group."""
    db = world.db
    topic = world.program.topic
    names = []

    async def read():
        async with db.consume(topic, group=name, mode="shared") as events:
            async for batch in events.batches():
                names.extend(name_in(one.payload) for one in batch)
                await batch.ack()

    async def catch_up():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.sleep(1)
            while (await db.group(topic, name)).lag:  # noqa: ASYNC110
                await trio.sleep(0.5)
            nursery.cancel_scope.cancel()

    try:
        with trio.move_on_after(20):
            await catch_up()
            world.note("new group", span.begin_s, names)
    except* ChronosError:
        span.outcome = "failed"
    with suppress(NotFound):  # A restore has removed it.
        await world.insist(db.delete_group, topic, name, despite=Conflict)
