"""Steps that reshape the topic or the cluster, and backups."""

from contextlib import AsyncExitStack, suppress
from functools import partial
from math import inf

import trio

from chronosdb.client import ChronosError, Conflict, InvalidArgument, NotFound
from chronosdb.node.backup.errors import BackupError
from tests.handlers.steps.audit import listed

STEPS = (
    "split",
    "cancel_split",
    "backup",
    "restore",
    "transfer",
    "drain",
    "rebalance",
    "change_workers",
    "add_machine",
    "replace_machine",
    "finalize",
)
SPLIT_PHASES = ("copying", "draining", "sealing", "opening")
PARTITIONS_MAX = 12
#: The longest time between two questions about a split.
POLL_S = 0.1
#: A step follows its moves for this long. They must end only when all faults are over.
_FOLLOW_S = 15
_REMOVE_S = 150


async def split(world, span, factor):
    db = world.db
    topic = world.program.topic
    async with world.locks["split"]:
        span.begin_s = trio.current_time()
        target = factor * (await world.insist(db.topic, topic)).partitions
        if target > PARTITIONS_MAX:
            span.outcome = "skipped"
            return
        await world.insist(db.split_topic, topic, target, wait=False, despite=Conflict)
        with trio.fail_after(400):
            while (status := await world.insist(db.split_status, topic)).phase in SPLIT_PHASES:
                world.enter(span, status.phase)
                # The later phases are short, and the earlier ones can take minutes.
                await trio.sleep(0.005 if trio.current_time() < span.begin_s + 3 else POLL_S)
        span.outcome = "done" if status.partitions == target else f"{status.phase}: {status.detail}"


async def cancel_split(world, _span):
    with suppress(Conflict):  # It is committed.
        await world.insist(world.db.cancel_split, world.program.topic)


async def backup(world, span):
    async with world.locks["backup"]:
        span.begin_s = trio.current_time()
        try:
            await world.backups.create(lambda phase: world.enter(span, phase))
        except* (BackupError, ChronosError) as errors:  # `operations_succeed` judges these.
            span.outcome = f"failed: {errors.exceptions[0]!r}"


async def restore(world, span, is_paused):
    """Give up all machines, and start new ones from the latest backup."""
    history = world.history
    async with AsyncExitStack() as stack:
        for lock in ("members", *(("machine", n) for n in range(len(world.program.machines)))):
            await stack.enter_async_context(world.locks[lock])
        if not world.backups.taken:
            span.outcome = "skipped"
            return
        latest = world.backups.taken[-1]
        span.begin_s = trio.current_time()
        history.restores.append(period := [latest.begin_s, span.begin_s, inf])
        await world.stage.wipe()
        world.backups.change_directory()
        world.enter(span, "down")
        await trio.sleep(1)
        await world.stage.found(latest, is_paused=is_paused)
    world.enter(span, "returning")
    if is_paused:
        await trio.sleep(2)
        await world.insist(world.db.cluster.resume_restore)
    for group, name in list(history.limits):
        await world.set_limit(group, name)
    for webhook in await world.insist(world.db.webhooks.list):  # A backup has no secrets.
        await world.insist(world.db.webhooks.rotate, webhook.topic, webhook.group)
    for schedule in await world.insist(listed, world.db.schedules.list):
        with suppress(NotFound):  # Its own step has deleted it meanwhile.
            await world.insist(world.db.schedules.delete, schedule.name)
    period[2] = trio.current_time()


async def _follow_moves(world, span):
    world.enter(span, "moving")
    await trio.sleep(0.5)
    await world.until(lambda status: not status.moving, _FOLLOW_S)


async def transfer(world, _span, choice):
    """Give each partition another leader."""
    cluster = world.db.cluster
    topic = world.program.topic
    for one in await world.insist(cluster.topic, topic):
        others = [copy.node for copy in one.copies if copy.in_sync and copy.node != one.leader]
        with suppress(InvalidArgument, NotFound, Conflict):  # The replica has moved meanwhile.
            if others:
                to = others[choice % len(others)]
                await world.insist(cluster.transfer, to, topic=topic, partition=one.partition)


async def drain(world, span, choice):
    """Drain a machine or one of its further workers for a while."""
    cluster = world.db.cluster
    nodes = (await world.insist(cluster.status)).nodes
    nodes += [one for one in nodes if one.name != one.machine_name] * 3
    name = nodes[choice % len(nodes)].name
    with suppress(NotFound, Conflict):  # It was removed meanwhile.
        await world.insist(cluster.drain, name)
        await _follow_moves(world, span)
        await world.insist(cluster.drain, name, undo=True)


async def rebalance(world, span):
    await world.insist(world.db.cluster.rebalance)
    await _follow_moves(world, span)


async def change_workers(world, span, number, more):
    """Restart a machine with a worker more or less. If that fails, go back, as an operator would."""
    async with world.disturbing(span, number) as machine:
        former = machine.workers
        await machine.stop()
        machine.workers = former + 1 if former == 1 or (more and former < 3) else former - 1
        world.enter(span, "down")
        if await machine.start():
            machine.workers = former
            if problem := await machine.start():
                world.report("machines_start", f"{machine.name}: {problem}", "former workers")
    await trio.sleep(2)
    await _follow_moves(world, span)


async def add_machine(world, span, replication):
    """Add a machine, and give it its share. Meanwhile the topic has `replication` replicas."""
    # The call is refused while fewer machines are alive.
    call = world.db.cluster.set_replication
    replicate = partial(world.insist, call, world.program.topic, despite=InvalidArgument)
    async with world.locks["members"]:
        span.begin_s = trio.current_time()
        world.stage.machines.append(await _admit(world))
        await replicate(replication)
        await rebalance(world, span)
        await replicate(3)


async def replace_machine(world, span, number):
    """Lose a machine for good, and replace it as the manual says."""
    async with world.locks["members"], world.disturbing(span, number) as lost:
        await lost.kill("power")
        world.enter(span, "down")
        await trio.sleep(3)
        world.stage.machines[number] = await _admit(world)
        world.enter(span, "moving")
        remove = partial(world.db.cluster.remove, lost.name, force=True)
        with trio.move_on_after(_REMOVE_S) as removing, suppress(NotFound):
            while await world.insist(remove, despite=Conflict):  # noqa: ASYNC110
                await trio.sleep(0.5)
        if removing.cancelled_caught:
            world.report("removals_end", f"{lost.name} cannot be removed")


async def _admit(world):
    status = await world.insist(world.db.cluster.status)
    machine = world.stage.plan_machine(status)
    await world.insist(world.db.cluster.add, machine.name, machine.peer_address)
    if problem := await machine.start():
        world.report("machines_start", f"{machine.name}: {problem}")
    return machine


async def finalize(world, _span):
    await world.insist(world.db.cluster.finalize_upgrade, despite=Conflict)
