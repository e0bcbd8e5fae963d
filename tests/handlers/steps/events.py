"""Steps that change stored events."""

from contextlib import suppress
from functools import partial
from itertools import pairwise
from math import inf

import trio

from chronosdb.client import ChronosError, Conflict, NotFound
from tests.handlers.history import Change
from tests.handlers.periods import overlap
from tests.handlers.producers import NotSent
from tests.handlers.programs import WIND_UP_S
from tests.handlers.steps.audit import listed

STEPS = (
    "cancel",
    "cancel_key",
    "stop",
    "erase",
    "reschedule",
    "undo_cancel",
    "schedule",
    "update_topic",
    "revoke",
    "ping",
)


def _acked(world, span, job):
    """Return a job's publish if that has returned. Otherwise the step is skipped."""
    publish = world.history.publishes.get(job)
    if publish is None or publish.acked_s == inf:
        span.outcome = "skipped"
        return None
    return publish


async def _change(world, kind, target, call, *, stops=False):
    """Make one attempt at a change, and log it. One that has failed may still take effect."""
    change = Change(kind, target, trio.current_time(), stops=stops)
    world.history.changes.append(change)
    try:
        result = await call()
    except ChronosError as error:
        # A split ends a call that walks over all partitions, and the caller must repeat it.
        if not (error.retryable or isinstance(error, Conflict)):
            raise
    else:
        change.returned_s = trio.current_time()
        change.outcome = getattr(result, "outcome", "done")


async def cancel(world, span, job):
    if publish := _acked(world, span, job):
        where = world.program.topic_of(job), publish.message_id
        await _change(
            world, "cancel", job, lambda: world.db.cancel(*where, key=job.key, queued=True)
        )


async def cancel_key(world, _span, key):
    """Cancel a key's jobs. Every second time by their name, which is the key in virtual programs."""
    by = "key" if world.program.is_real or len(world.history.changes) % 2 else "task"
    cancel_them = partial(world.db.cancel_where, world.program.topic, queued=True, **{by: key})
    await _change(world, "cancel", key, cancel_them)


async def stop(world, span, job, by_key):
    """Stop a job, or all of its key. The step lasts while their handlers wind up."""
    if not (publish := _acked(world, span, job)):
        return
    topic = world.program.topic_of(job)
    if by_key and not job.is_side:
        target = job.key
        call = partial(world.db.cancel_where, topic)
    else:
        target = job
        call = partial(world.db.cancel, topic, publish.message_id)
    await _change(world, "cancel", target, partial(call, key=job.key, running=True), stops=True)
    world.enter(span, "requested")
    running = [one for one in world.history.calls if target in {one.job, one.job.key}]
    with trio.move_on_after(WIND_UP_S + 2):
        while any(one.end_s == inf for one in running):  # noqa: ASYNC110 - a call has no event
            await trio.sleep(0.25)


async def erase(world, _span, key):
    await _change(world, "erase", key, lambda: world.db.erase(world.program.topic, key=key))


async def reschedule(world, span, timer, after_s):
    """Make a timer due soon."""
    if publish := _acked(world, span, timer):
        publish.due_s = trio.current_time() + after_s
        where = world.program.topic, publish.message_id
        options = {"key": timer.key, "at": world.stage.ms_at(publish.due_s)}
        await _change(world, "reschedule", timer, lambda: world.db.reschedule(*where, **options))


async def undo_cancel(world, span, timer, seconds):
    """Cancel the timers of a key, and restore them a little later."""

    async def cancel_and_restore():
        since = world.stage.ms_at(0)
        await world.db.cancel_where(world.program.topic, key=timer.key)
        world.enter(span, "cancelled")
        await trio.sleep(seconds)
        await world.db.restore_cancelled(world.program.topic, key=timer.key, since=since)

    if _acked(world, span, timer):
        await _change(world, "undo", timer.key, cancel_and_restore)


async def schedule(world, span, name, seconds):
    """Run a schedule for a while. No occurrence may be stored twice, or left out."""
    db = world.db
    topic = world.program.topic
    await world.insist(db.schedules.put, name, topic, b"tick", key=name, every=1)
    await trio.sleep(seconds)
    with suppress(NotFound):  # A restore has removed it.
        await world.insist(db.schedules.delete, name)
    events = await world.insist(listed, db.replay, topic, key=name, despite=Conflict)
    times = sorted(one.schedule_ts for one in events)
    gaps = {later - earlier for earlier, later in pairwise(times)}
    restores = [one[1:] for one in world.history.restores]
    if gaps - {1000} and not overlap(restores, span.begin_s, inf):
        world.report("schedules_run_once", f"{name} has the occurrences {times}")


async def update_topic(world, _span):
    await world.insist(world.db.update_topic, world.program.topic, max_pending=1_000_000)


async def revoke(world, span, jobs):
    """Revoke Celery tasks in one call, as `GroupResult.revoke` does."""
    jobs = [job for job in jobs if job in world.history.publishes]
    world.history.changes += [Change("revoke", job, span.begin_s) for job in jobs]
    with suppress(NotSent):
        await world.stage.producer("celery revoke").ask("revoke", [job.name for job in jobs])
        world.note("revoke", span.begin_s, jobs)


async def ping(world, span):
    """Ask Celery's workers for a sign of life, as a liveness probe does, until the other steps end."""
    workers = len(world.program.groups[0].consumers)
    while (begin_s := trio.current_time()) < span.begin_s + 5 or not world.has_played(span):
        with suppress(NotSent):
            await world.stage.producer("celery ping").ask("ping", workers)
            world.note("ping", begin_s, None)
        await trio.sleep(2)
