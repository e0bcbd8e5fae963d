"""Steps that strike a consumer. `place` is its index in `Program.places`."""

from contextlib import suppress

import trio

from chronosdb.client import ChronosError

STEPS = ("kill_consumer", "deploy", "freeze_consumer", "evict")


async def kill_consumer(world, _span, place):
    process = world.consumers[place]
    process.kill()
    await world.replace(process)


async def deploy(world, _span, place):
    process = world.consumers[place]
    process.stop()
    await world.replace(process)


async def freeze_consumer(world, _span, place, seconds, uncounted_s=0):
    """Stop a process. With `uncounted_s` its machine is suspended, and its clock misses that time."""
    world.consumers[place].stall(seconds)
    if uncounted_s:
        world.consumers[place].connections.suspend(seconds, uncounted_s)
    await trio.sleep(seconds)


async def evict(world, span, place, seconds):
    """Freeze a worker, and free its events as the notice `member_silent` advises."""
    process = world.consumers[place]
    where = world.program.topic, process.life.group.name
    process.stall(seconds)
    with suppress(ChronosError):
        for member in (await world.db.group(*where)).members:
            if member.pid == process.pid:
                process.life.evicted_s.append(trio.current_time())
                await world.db.evict_member(*where, member.member)
    await trio.sleep_until(span.begin_s + seconds)
