"""Redeploy a fleet of `chronos worker` processes under load.

Run with `python -m tests.process.worker_fleet`. The topics allow one attempt, so any failure is a
dead letter. Some calls outlast both the ack timeout and the grace period.
"""

import re
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

import click
import trio

from chronosdb.client import Client, Event, connect
from tests.process.cluster_nodes import Cluster
from tests.process.harness import NodeProcess
from tests.process.programs import Program

TOPICS = ("tasks", "threads")
APPLICATION = """
import asyncio, os, time
from chronosdb.client import Worker

worker = Worker(grace=0.5)

@worker.handler("tasks", group="g", concurrency=16)
async def in_task(event, seconds: float):
    await asyncio.sleep(seconds)
    os.write(1, f"handled {event.message_id}\\n".encode())

@worker.handler("threads", group="g", concurrency=16)
def in_thread(event, seconds: float):
    time.sleep(seconds)
    os.write(1, f"handled {event.message_id}\\n".encode())
"""


async def _publish(db: Client, ids: set[str], stop: trio.Event) -> None:
    """Publish up to 1,000 events per second, of which one in 100 is slow."""
    batch = [Event(payload=b"2.5")] + [Event(payload=b"0.01")] * 99
    while not stop.is_set():
        for topic in TOPICS:
            ids.update(result.message_id for result in await db.publish_many(topic, batch))
        await trio.sleep(0.2)


async def _server(stack: AsyncExitStack, directory: Path, kind: str) -> str:
    if kind == "cluster":
        cluster = Cluster(directory, ("--http", "off"))
        await stack.enter_async_context(cluster.running())
        return cluster.servers
    options = ("--http", "off", *(("--workers", "2") if kind == "workers" else ()))
    node = NodeProcess(directory / "data", directory / "node.log", options)
    await stack.enter_async_context(node)
    await node.start()
    return node.address


async def redeploy(directory: Path, kind: str, size: int, deploys: int) -> dict[str, int]:
    """Replace all `size` workers every 5 s, and count the outcomes."""
    (directory / "app.py").write_text(APPLICATION)
    published: set[str] = set()
    fleet: list[Program] = []
    async with AsyncExitStack() as stack:
        server = await _server(stack, directory, kind)
        db = await stack.enter_async_context(connect(server))
        for topic in TOPICS:
            await db.create_topic(topic, 3, max_attempts=1, ack_timeout_ms=2000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_publish, db, published, stop := trio.Event())
            next_s = trio.current_time()
            for _ in range(deploys + 1):
                await trio.sleep_until(next_s)
                next_s += 5
                for old in fleet[-size:]:
                    nursery.start_soon(old.stop)
                command = (directory, server, "chronos", "worker", "app:worker")
                fleet += [stack.enter_context(Program(*command)) for _ in range(size)]
                for new in fleet[-size:]:
                    await new.prints(" handles ", len(TOPICS))
            stop.set()
        with trio.fail_after(60):
            for topic in TOPICS:
                while (await db.groups(topic))[0].lag:  # noqa: ASYNC110
                    await trio.sleep(0.1)
        handled = [name for one in fleet for name in re.findall(r"handled (\w+)", one.output)]
        return {
            "published": len(published),
            "missing": len(published - set(handled)),
            "repeated": len(handled) - len(set(handled)),
            "dead letters": len([one for topic in TOPICS async for one in db.dlq.list(topic)]),
            "workers past the grace period": sum("were released" in one.output for one in fleet),
        }


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--kind", type=click.Choice(["standalone", "cluster", "workers"]), default="cluster")
@click.option("--size", default=3, help="Number of worker processes.")
@click.option("--deploys", default=12, help="Number of replacements of the whole fleet.")
def main(kind: str, size: int, deploys: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        counts = trio.run(redeploy, Path(directory), kind, size, deploys)
    click.echo(", ".join(f"{count:,} {name}" for name, count in counts.items()))
    raise SystemExit(bool(counts["missing"] or counts["dead letters"]))


if __name__ == "__main__":
    main()
