"""Convert the data of the last release through every kind of node, with `kill -9` in each step.

Run with `python -m tests.process.conversions`. The release writes events as a standalone node, with
workers, or as a cluster node, and is killed. This version then gains workers, becomes a cluster's
machine, loses workers and gains them again. Every event must be there after each step.
"""

import signal
import tempfile
from pathlib import Path
from random import Random

import click
import trio

from tests.process.machine_cluster import assert_whole, fill, machine_cluster
from tests.support.releases import PREVIOUS, extract

KINDS = ("standalone", "workers", "cluster")
#: Log lines that show a step under way. The supervisor is killed soon after one of them.
_SIGNS = ("metrics are at", "serves on", "no connection to peer", "reassigning", "surplus", "ISR")


async def kill_midway(machine, random):
    await machine.launch()
    sign = random.choice(_SIGNS)
    async with trio.open_nursery() as nursery:

        async def give_up():
            """Not every step logs every sign."""
            await machine.serving()
            await trio.sleep(1)
            nursery.cancel_scope.cancel()

        nursery.start_soon(give_up)
        while sign not in machine.log_text():  # noqa: ASYNC110
            await trio.sleep(0.005)
        nursery.cancel_scope.cancel()
    await trio.sleep(random.choice([0, 0.3]) * random.random())
    assert machine.running, machine.log_text()
    machine.send(signal.SIGKILL)
    await machine.kill()


async def convert(directory, released, kind, kills, random):
    """Take a data directory of `kind`, written by the version `released`, through every step."""
    async with machine_cluster(directory) as cluster:
        machine = cluster.plan("m", workers=2 if kind == "workers" else 1)
        as_cluster = {"node_id": "m", "initial_cluster": f"m={machine.peer_address}"}
        machine.wrapper = released
        await machine.restart(**(as_cluster if kind == "cluster" else {}))
        await fill(cluster)
        await machine.kill()
        machine.wrapper = ()
        for settings in ({"workers": 3}, as_cluster, {"workers": 1}, {"workers": 2}):
            machine.settings |= settings
            for _ in range(kills):
                await kill_midway(machine, random)
            await machine.restart()

            def is_converted(status, workers=machine.settings["workers"]):
                is_spread = all(node.copies and node.state == "alive" for node in status.nodes)
                return is_spread and len(status.nodes) == workers and not status.moving

            await cluster.until(is_converted)
            await assert_whole(cluster)
            await machine.kill()


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--kind", "kinds", multiple=True, default=KINDS, type=click.Choice(KINDS))
@click.option("--kills", default=2, help="Number of kills in each step.")
@click.option("--seed", default=0, help="Chooses the moments of the kills.")
@click.option("--keep", type=click.Path(path_type=Path), help="A new directory for data and logs.")
def main(kinds, kills, seed, keep):
    with tempfile.TemporaryDirectory() as temporary:
        home = keep or Path(temporary)
        home.mkdir(exist_ok=True)
        released = extract(PREVIOUS, home / "released")
        for kind in kinds:
            (home / kind).mkdir()
            trio.run(convert, home / kind, released, kind, kills, Random(f"{seed}{kind}"))
            click.echo(f"{kind}: every event is there after each step")


if __name__ == "__main__":
    main()
