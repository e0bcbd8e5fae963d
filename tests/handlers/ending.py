"""The end of a program: all faults are over, and everything must come right."""

from collections import Counter
from contextlib import suppress
from math import inf

import trio

from chronosdb.client import NotFound
from tests.handlers.consumers import RECEIPTS
from tests.handlers.ledger import Ledger
from tests.handlers.programs import TIMER_S, name_in
from tests.handlers.steps.audit import listed, read_topic

_HEAL_S = 120
#: The files of a deleted topic are gone within this time.
_DELETE_S = 20
#: If no call runs for this long, none will. It exceeds an ack timeout with the first backoffs.
_STUCK_S = 50
#: A webhook repeats a call that has timed out within this time.
_WEBHOOK_S = 300
#: Redis returns a killed worker's tasks only after an hour, so there is no use in waiting long.
_STUCK_ON_REDIS_S = 10


async def end(world):
    if world.db and not await world.until(is_well, _HEAL_S):
        status = await world.db.cluster.status()
        world.report("cluster_heals", f"{status.moving} moves, and {status.problems}")
    await _drain(world)
    if world.db and world.callers is None:
        await read_topic(world, "final ")
        await _read_outcomes(world)
        await _read_stories(world)
        await _check_erasures(world)
        await _check_copies(world)
        await world.backups.read_all()


def is_well(status):
    is_whole = not any(one.kind == "node_down" for one in status.problems)
    return is_whole and not (status.leaderless or status.behind or status.moving)


async def _drain(world):
    """Wait until every group has finished its events, or nothing happens any more."""
    history = world.history
    soon = [one.due_s for one in history.publishes.values() if one.due_s < TIMER_S]
    thaws = [end_s for life in history.lives for _, end_s in life.stalls]
    await trio.sleep_until(1 + max([trio.current_time(), *soon, *thaws]))
    began_s = trio.current_time()
    stuck_s = _STUCK_S if world.db else _STUCK_ON_REDIS_S
    moved = ["rescheduled"] * any(one.kind == "reschedule" for one in history.changes)
    while behind := [one for one in world.program.groups if await _is_behind(world, one)]:
        last_s = max([began_s, *(one.end_s for one in history.calls)])
        has_webhook = any("webhook" in one.kinds for one in behind)
        if trio.current_time() > min(last_s + stuck_s + _WEBHOOK_S * has_webhook, TIMER_S / 2):
            for group in behind:
                world.report("groups_drain", f"{group.name} is still behind", *group.kinds, *moved)
            break
        await trio.sleep(1)
    await trio.sleep(1)


async def _is_behind(world, group):
    own = [one for one in world.history.calls if one.life.group is group]
    if any(one.end_s == inf for one in own):
        return True
    if world.db is None or group.kinds == {"fetch"}:
        owed = Ledger(world.program, world.history).owed_to(group)
        return bool(owed - {one.job for one in own})
    for topic in world.program.topics_of(group):
        try:
            info = await world.insist(world.db.group, topic, group.name)
        except NotFound:  # Celery and Django create a priority's topic when they first need it.
            continue
        if info.lag or info.unknown:
            return True
    return False


async def _read_outcomes(world):
    """Log the dead letters and the effects of transactions."""
    begin_s = trio.current_time()
    letters = await world.insist(listed, world.db.dlq.list, world.program.topic)
    world.note("dead letters", begin_s, [(one.group, name_in(one.payload)) for one in letters])
    receipts = await world.insist(listed, world.db.replay, RECEIPTS)
    world.note("receipts", begin_s, Counter(one.payload.decode() for one in receipts))


async def _read_stories(world):
    """Log the outcomes of the jobs that were to fail, and of some others."""
    publishes = world.history.publishes
    jobs = [job for job in publishes if not job.is_side]
    for job in dict.fromkeys([*(one for one in jobs if one.then), *jobs[:: 1 + len(jobs) // 8]]):
        begin_s = trio.current_time()
        where = world.program.topic, publishes[job].message_id
        if story := await world.insist(world.db.story, *where, key=job.key):
            world.note("outcomes", begin_s, (job, {one.group: one for one in story.groups}))


async def _check_erasures(world):
    """Check I25. A restore may bring the bytes back."""
    ledger = Ledger(world.program, world.history)
    erased = [job for job in world.history.publishes if ledger.is_erased(job, inf)]
    if not erased or world.history.restores:
        return
    with trio.move_on_after(_HEAL_S) as waiting:
        while not (await world.insist(world.db.erasure_status, world.program.topic)).done:  # noqa: ASYNC110
            await trio.sleep(1)
    if waiting.cancelled_caught:
        world.report("erasures_end", "an erasure is not done")
        return
    if world.program.queue == "django":
        # The transaction that has committed a result keeps a copy of it in the queue's log.
        started = {one.job for one in world.history.calls}
        erased = [job for job in erased if job not in started]
        await _delete_results(world, erased[:1])
    for machine in world.stage.machines:
        if left := [job.name for job in erased[:: 1 + len(erased) // 5] if machine.copies(job)]:
            world.report("erasures_leave_nothing", f"{machine.name} still has {left}")


async def _delete_results(world, jobs):
    """Delete the topic of Django's results, which holds a task's arguments and is not erased."""
    with suppress(NotFound):
        await world.insist(world.db.delete_topic, "django_results")
    with trio.move_on_after(_DELETE_S):
        while any(one.copies(job) for one in world.stage.machines for job in jobs):  # noqa: ASYNC110
            await trio.sleep(0.5)


async def _check_copies(world):
    """Check that a topic takes about as much space after a split as one created that way (I33)."""
    history = world.history
    was_split = any(one.name == "split" and one.outcome == "done" for one in history.spans)
    if not was_split or world.program.is_cluster or world.program.is_real:
        return  # Waiting is cheap only on one node in virtual time.
    [machine] = world.stage.machines
    jobs = list(history.publishes)[:5]
    # A Kafka record may also be in the partition that it was sent to, and a transaction's effect in
    # the one that has committed it.
    allowed = {job: 1 + (history.publishes[job].via != "native") for job in jobs}
    for _ in range(6):
        if not (kept := [job.name for job in jobs if _holders(machine, job) > allowed[job]]):
            return
        await trio.sleep(20)
    world.report("copies_go_away", f"too many partitions still hold {kept}")


def _holders(machine, job):
    """Count the partitions that hold a job's payload, in the topic that has the most such."""
    folders = {path.split("/")[-2] for path in machine.copies(job) if "/partitions/" in path}
    return max(Counter(name.partition("-")[0] for name in folders).values(), default=0)
