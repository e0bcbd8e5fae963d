"""Steps that publish jobs."""

from contextlib import AsyncExitStack
from itertools import groupby
from math import inf

import trio

from tests.handlers.connections import Connections
from tests.handlers.history import Publish
from tests.handlers.ledger import Ledger
from tests.handlers.producers import NotSent
from tests.support.stopped_tasks import Process

#: These steps publish one batch each, and differ only in their jobs.
BATCHES = ("flood", "burst", "long_jobs", "delayed", "timers", "expiring", "urgent", "poison")
_FROZEN_S = 13
STEPS = ("trickle", "repeat", "thaw_producer")
_PATIENCE_S = 240


async def publish(world, _span, via, jobs):
    now_s = trio.current_time()
    for index, job in enumerate(jobs):
        due_s = now_s + job.after_s
        expires_s = inf if job.expires_s is None else due_s + job.expires_s
        world.jobs[job.name] = job
        place = jobs[0], index
        world.history.publishes[job] = Publish(via, now_s, *place, job.name, due_s, expires_s)
    for _, own in groupby(jobs, key=lambda job: job.is_side):
        batch = list(own)
        if await _send(world, via, batch):
            for job in batch:
                world.history.publishes[job].acked_s = trio.current_time()
            _count_disks(world, batch)


async def trickle(world, span, via, jobs, interval_s):
    """Publish single events, without waiting for the earlier ones."""
    async with trio.open_nursery() as nursery:
        for job in jobs:
            nursery.start_soon(publish, world, span, via, [job])
            await trio.sleep(interval_s)


async def repeat(world, span, jobs):
    """Publish acknowledged jobs again, through the entrance that they took before."""
    publishes = world.history.publishes
    acked = [job for job in jobs if job in publishes and publishes[job].acked_s < inf]
    if not acked:
        span.outcome = "skipped"
        return
    await _send(world, publishes[acked[0]].via, acked)


async def thaw_producer(world, span, job):
    """Publish from a producer that was frozen, and whose connections a NAT has forgotten."""
    connections = Connections(world, world.program.producer_latency_s)
    async with world.locks["thawing"], AsyncExitStack() as stack:
        with (process := Process()).bearing():
            world.producers.thawed = await world.connect(stack, connections)
            await world.insist(world.producers.thawed.count_pending, world.program.topic)
        process.stop()
        try:
            await trio.sleep(_FROZEN_S)
        finally:
            process.go_on()
        connections.forget()
        await publish(world, span, "thawed", [job])


async def _send(world, via, jobs):
    """Log each attempt, and return whether one succeeded. Tasks have no id that is safe to repeat."""
    deadline_s = trio.current_time() + _PATIENCE_S
    while (begin_s := trio.current_time()) < deadline_s:
        try:
            await world.producers.send(via, jobs)
        except NotSent as error:
            if any(_may_be_refused(world, job) for job in jobs):
                return False
            world.note("publish", begin_s, (via, jobs, str(error)))
            if via in {"celery", "django"}:
                return False
        else:
            world.note("publish", begin_s, (via, jobs, ""))
            return True
        await trio.sleep(0.5)
    return False


def _may_be_refused(world, job):
    """Tell whether a job has expired, or may be erased. An erased event's id cannot be used again."""
    has_expired = world.history.publishes[job].expires_s < trio.current_time() + 1
    return has_expired or Ledger(world.program, world.history).possible_changes(job, inf, "erase")


def _count_disks(world, jobs):
    """Check that a majority of three machines has what was just acknowledged (I1, I32)."""
    if not world.program.is_cluster or not world.stage.can_count_disks(world.history):
        return
    ledger = Ledger(world.program, world.history)
    for job in jobs[:: 1 + len(jobs) // 3]:
        if ledger.must_store(job, inf, inf):
            holders = [one.name for one in world.stage.every_machine if one.copies(job)]
            if len(holders) < 2:
                world.report("majority_of_machines", f"{job.name} is acked, and only on {holders}")
