"""Kill each of three real machines in turn under long jobs, then replace the first (I27, I32).

Run with `python -m tests.process.lost_machines`. Each machine has two workers and a rack. No job
may be lost, start twice, or overlap another of its key or ordered partition. After each kill,
every partition must acknowledge a publish in time.
"""

from __future__ import annotations

import signal
import tempfile
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from pathlib import Path

import click
import trio

from chronosdb.wire.routing import partition_for
from tests.process.long_jobs import APPLICATION, MODES, count_outcomes, keep_busy
from tests.process.machine_cluster import machine_cluster
from tests.process.programs import Program

FOUNDERS = ("a", "b", "c")
PARTITIONS = 6
ACK_S_MAX = 3.0


def nodes_of(machines):
    return [name for machine in machines for name in (machine, f"{machine}.2")]


def key_for(partition):
    keys = (f"k{number}".encode() for number in count())
    return next(key for key in keys if partition_for(key, b"", PARTITIONS) == partition)


async def kill_and_time(cluster, db, name):
    """Kill a machine, and return the seconds until every partition has acknowledged a publish."""
    began_s = trio.current_time()
    cluster[name].send(signal.SIGKILL)
    await cluster[name].gone()
    async with trio.open_nursery() as nursery:
        for key in map(key_for, range(PARTITIONS)):
            nursery.start_soon(partial(db.publish, "probe", b"", key=key))
    return trio.current_time() - began_s


async def disturb(cluster, db, victims, rest_s):
    waits_s = []
    for name in victims:
        await trio.sleep(rest_s)
        waits_s.append(await kill_and_time(cluster, db, name))
        down = [one.node for one in (await db.cluster.status()).problems if one.kind == "node_down"]
        assert down == [name], down
        await cluster[name].kill()
        await cluster.start(name)
        await cluster.settled(*nodes_of(FOUNDERS))
    await cluster.join("d", rack="rack-a")
    await cluster.command("remove", "a", "--yes")
    assert await cluster["a"].ended(60) == 1
    await cluster.settled(*nodes_of("bcd"))
    await cluster.until(lambda status: not status.problems and not status.notices)
    return waits_s


async def run(directory, victims, size, longest_s):
    """Return the counts of the jobs' outcomes, and the wait for acks after each kill."""
    (directory / "app.py").write_text(APPLICATION)
    published = set()
    stop = trio.Event()
    async with machine_cluster(directory, workers=2) as cluster, AsyncExitStack() as stack:
        await cluster.found(*FOUNDERS, racks=True)
        await cluster.settled(*nodes_of(FOUNDERS))
        db = await stack.enter_async_context(cluster.connect(timeout=60))
        for topic in (*MODES, "probe"):
            await db.create_topic(topic, PARTITIONS, max_attempts=100)
        command = (directory, cluster.servers, "chronos", "worker", "app:worker")
        fleet = [stack.enter_context(Program(*command)) for _ in range(size)]
        for worker in fleet:
            await worker.prints(" handles ", len(MODES))
        async with trio.open_nursery() as nursery:
            for mode in MODES:
                nursery.start_soon(keep_busy, db, mode, longest_s, published, stop)
            waits_s = await disturb(cluster, db, victims, rest_s=longest_s / 2)
            stop.set()
        with trio.move_on_after(60 + 10 * longest_s):
            for mode in MODES:
                while (await db.group(mode, "g")).lag:  # noqa: ASYNC110
                    await trio.sleep(0.5)
        for number, worker in enumerate(fleet):
            (directory / f"jobs-{number}.txt").write_text(worker.output)
        return count_outcomes(published, fleet), waits_s


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--size", default=3, help="Number of processes that run the jobs.")
@click.option("--longest", default=20.0, help="Seconds of the longest job.")
@click.option("--keep", type=click.Path(path_type=Path), help="A new directory for data and logs.")
def main(size, longest, keep):
    with tempfile.TemporaryDirectory() as home:
        if keep:
            keep.mkdir()
        counts, waits_s = trio.run(run, keep or Path(home), FOUNDERS, size, longest)
    click.echo(", ".join(f"{number:,} {name}" for name, number in counts.items()))
    click.echo(f"all partitions acked after {', '.join(f'{one:.2f} s' for one in waits_s)}")
    is_wrong = counts["lost"] or counts["started twice"] or counts["overlapping"]
    raise SystemExit(bool(is_wrong or max(waits_s) > ACK_S_MAX))


if __name__ == "__main__":
    main()
