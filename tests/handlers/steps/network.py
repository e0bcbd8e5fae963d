"""Steps that need the simulated network. They have no place in the table of pairs."""

from contextlib import suppress

import trio

from chronosdb.client import Conflict, InvalidArgument

STEPS = ("cut_off", "lead_first")


async def cut_off(world, span, number, seconds):
    """Let a machine lose its peers, but not its clients. None means the first partition's leader."""
    if number is None:
        leader = (await world.insist(world.db.topic, world.program.topic)).leaders[0]
        hosts = [[f"{node.name}:9000" for node in one.nodes] for one in world.stage.machines]
        number = next(n for n, own in enumerate(hosts) if leader in own)
    async with world.disturbing(span, number) as machine:
        with machine.cut_off():
            await trio.sleep(seconds)


async def lead_first(world, _span):
    """Move the topic to the machine that clients dial first, so that they need no other."""
    topic = world.program.topic
    with suppress(Conflict, InvalidArgument):  # Another of its workers may have the replica.
        await world.insist(world.db.cluster.transfer, world.stage.machines[0].name, topic=topic)
