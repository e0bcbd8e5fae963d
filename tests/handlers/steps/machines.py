"""Steps that strike a machine, with all of its workers. `number` is its index on the stage."""

import trio

STEPS = ("restart", "kill", "stay_away", "freeze", "hang_disk", "wrong_clock", "busy_port")
#: The cluster must have fenced a machine whose clock has been wrong for this long, and no other.
_FENCED_S = 6
#: By then, the leaders have dropped a machine that is down from their in-sync replicas.
_DROPPED_S = 8


async def restart(world, span, number):
    async with world.disturbing(span, number) as machine:
        await machine.stop()
        await _return(world, span, machine, 0)


async def kill(world, span, number, how, seconds):
    """End a machine by `kill -9`, a "power" cut or the loss of its "volume", for some time."""
    async with world.disturbing(span, number) as machine:
        await machine.kill(how)
        await _return(world, span, machine, seconds)


stay_away = kill


async def _return(world, span, machine, after_s):
    world.enter(span, "down")
    await trio.sleep(min(after_s, _DROPPED_S))
    world.enter(span, "dropped")
    await trio.sleep(max(0, after_s - _DROPPED_S))
    world.enter(span, "returning")
    if problem := await machine.start():
        world.report("machines_start", f"{machine.name}: {problem}")


async def freeze(world, span, number, seconds):
    async with world.disturbing(span, number) as machine:
        with machine.frozen():
            await trio.sleep(seconds)


async def hang_disk(world, span, number, seconds):
    async with world.disturbing(span, number) as machine:
        with machine.hung_disk(seconds):
            await trio.sleep(seconds)


async def wrong_clock(world, span, number, error_s):
    """Step one machine's clock and back, and log which machines the cluster trusted meanwhile."""
    async with world.locks["clock"], world.disturbing(span, number) as machine:
        machine.step_clock(error_s)
        await trio.sleep(_FENCED_S)
        with trio.move_on_after(3):
            nodes = (await world.insist(world.db.cluster.status)).nodes
            others = [one for one in nodes if one.machine_name != machine.name]
            fenced = [one.name for one in others if one.state in {"fenced", "dead"}]
            world.note("fenced", span.begin_s, (number, fenced))
        machine.step_clock(-error_s)


async def busy_port(world, _span, number, seconds):
    """Let another program listen on the port that a machine's next worker would get."""
    with world.stage.machines[number].busy_port():
        await trio.sleep(seconds)
