"""The step that asks for listings, counts and statistics, and waits for jobs. The rules judge the answers."""

from contextlib import suppress

import trio

from chronosdb.client import ChronosError, Conflict
from tests.handlers.connections import Connections
from tests.handlers.programs import name_in

STEPS = ("audit",)
_WAIT_S = 5


async def listed(listing, *arguments, **options):
    return [one async for one in listing(*arguments, **options)]


async def names_in(events):
    """Return the jobs in a listing, without the copies that retry a dead letter."""
    return [name_in(one.payload) async for one in events if not getattr(one, "is_retry", False)]


async def audit(world, _span):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(read_topic, world)
        nursery.start_soon(_read_stories, world)
        jobs = [one for one in world.history.publishes if not one.is_side]
        for job, group in zip(jobs[::-1], (world.program.groups[0].name, None), strict=False):
            nursery.start_soon(_wait_for_end, world, job, group)


async def read_topic(world, prefix=""):
    db = world.db
    topic = world.program.topic

    async def names(listing):
        return await names_in(listing(topic))

    async def lags():
        return {one.name: one.lag for one in await db.groups(topic) if not one.unknown}

    async def read(what, question, *arguments):
        begin_s = trio.current_time()
        # A split ends a listing with Conflict, and the caller must repeat it.
        answer = await world.insist(question, *arguments, despite=Conflict)
        world.note(prefix + what, begin_s, answer)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read, "replay", names, db.replay)
        nursery.start_soon(read, "pending", names, db.pending)
        nursery.start_soon(read, "count", db.count_pending, topic)
        nursery.start_soon(read, "lags", lags)
        nursery.start_soon(_read_statistics, world)


async def _read_statistics(world):
    """Add up what each node says about the partitions that it leads."""
    begin_s = trio.current_time()
    rows = []
    with suppress(ChronosError):
        for node in (await world.db.cluster.status()).nodes:
            async with Connections(world, 0).connect(node.address) as db:
                rows += [
                    one for one in (await db.stats()).topics if one.name == world.program.topic
                ]
        if (
            sum(one.partitions for one in rows)
            == (await world.db.topic(world.program.topic)).partitions
        ):
            counts = sum(one.pending for one in rows), sum(sum(one.upcoming) for one in rows)
            world.note("statistics", begin_s, counts)


async def _read_stories(world):
    publishes = world.history.publishes
    jobs = [job for job in publishes if not job.is_side]
    for job in jobs[:: 1 + len(jobs) // 4]:
        begin_s = trio.current_time()
        where = world.program.topic, publishes[job].message_id
        story = await world.insist(world.db.story, *where, key=job.key)
        world.note("story", begin_s, (job, story is not None))


async def _wait_for_end(world, job, group):
    begin_s = trio.current_time()
    where = world.program.topic, world.history.publishes[job].message_id
    with suppress(ChronosError):  # The job may run for longer, or have been erased.
        story = await world.db.wait(*where, key=job.key, group=group, timeout=_WAIT_S)
        world.note("ends", begin_s, (job, {one.group: one for one in story.groups}))
