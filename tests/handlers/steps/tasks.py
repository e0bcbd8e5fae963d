"""Steps on the jobs of a typed task. They have no place in the table of pairs."""

import json
from contextlib import contextmanager

import trio

from chronosdb.client import ChronosError, Conflict, NotFound
from tests.handlers.consumers import RECEIPTS
from tests.handlers.job_log import UNFINISHED, Request
from tests.handlers.steps.audit import listed
from tests.handlers.task_users import Callers

STEPS = ("call_tasks", "send_job", "cancel_job", "resolve_jobs", "pause_hook", "fill_disk", "cut")
GROUP = "tasks"
#: Once all other steps are over, every job ends within this time.
_END_S = 150
#: Half of the default `disk_reserve`.
_FREE_BYTES = 16 << 20


async def call_tasks(world, span):
    """Keep the callers for as long as the other steps and their jobs take. Then read the lists."""
    callers = world.callers = Callers(world)
    async with trio.open_nursery() as nursery:
        await nursery.start(callers.run)
        world.enter(span, "ready")
        while not world.has_played(but=span):  # noqa: ASYNC110
            await trio.sleep(1)
        with trio.move_on_after(_END_S):
            while await _has_work(world):  # noqa: ASYNC110
                await trio.sleep(5)
        await trio.sleep(20)  # For the waiters and the hook.
        await _read_lists(world)
        for number in callers.handles:
            await callers.look(number)
        nursery.cancel_scope.cancel()


async def _has_work(world):
    states = [await world.callers.look(number) for number in world.callers.handles]
    group = await world.insist(world.db.group, world.program.topic, GROUP)
    return group.lag or not {None, *UNFINISHED}.isdisjoint(states)


async def _read_lists(world):
    db = world.db
    topic = world.program.topic
    found = {
        # A replay fails if retention overtakes it.
        "replay": await world.insist(listed, db.replay, topic, despite=NotFound),
        "failed": await world.insist(_failed, world),
        "dead letters": await world.insist(listed, db.dlq.list, topic),
    }
    lists = world.history.jobs.listed
    for name, events in found.items():
        lists[name] = [json.loads(one.payload)["number"] for one in events]
    receipts = await world.insist(listed, db.replay, RECEIPTS)
    lists["receipts"] = [int(one.payload) for one in receipts if one.payload.isdigit()]


async def _failed(world):
    jobs = world.db.group_events(world.program.topic, GROUP, status="failed")
    return [one.event async for one in jobs]


async def send_job(world, _span, *call):
    await world.callers.send(*call)


@contextmanager
def _logged(world, verb, target):
    """Log a request. One that meets an outage or a split has no end."""
    world.history.jobs.requests.append(request := Request(verb, target, trio.current_time()))
    try:
        yield request
    except Conflict, ConnectionError:
        pass
    except ChronosError as error:
        if not error.retryable:
            raise
    else:
        request.end_s = trio.current_time()


async def cancel_job(world, _span, number):
    if handle := world.callers.handles.get(number):
        with _logged(world, "cancel", number) as request:
            request.has_acted = await handle.cancel()


async def resolve_jobs(world, _span, how, choice):
    """Choose an id that has failed jobs. "retry" or "purge" their letters, or "rerun" over HTTP."""
    topic = world.program.topic
    if not (failed := await world.insist(_failed, world, despite=Conflict)):
        return
    name = failed[choice % len(failed)].message_id
    with _logged(world, "purge" if how == "purge" else "rerun", name):
        if how != "rerun":
            await getattr(world.db.dlq, how)(topic, ids=[name])
            return
        machine = world.stage.machines[choice % len(world.stage.machines)]
        for event in (one for one in failed if one.message_id == name):
            place = {"message_id": name, "partition": event.partition, "offset": event.offset}
            if not (await machine.post(f"/topics/{topic}/rerun", place)).is_success:
                raise ConnectionError  # Or another step has been quicker.


async def pause_hook(world, _span, seconds):
    where = f"{world.program.topic}.dlq", GROUP
    async with world.locks["hook"]:
        await world.insist(world.db.pause_group, *where)
        await trio.sleep(seconds)
        await world.insist(world.db.resume_group, *where)


async def fill_disk(world, span, seconds):
    """Let another program take all but a part of a standalone node's reserve."""
    async with world.locks["machine", 0]:
        span.begin_s = trio.current_time()
        disk = world.stage.machines[0].nodes[0].disk
        before = disk.capacity
        disk.capacity = disk.used_bytes + _FREE_BYTES
        await trio.sleep(seconds)
        disk.capacity = before


async def cut(world, _span, place):
    """Break a worker's connections."""
    world.consumers[place].connections.close()
    await trio.lowlevel.checkpoint()
