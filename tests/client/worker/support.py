"""Short ways to run a worker with one handler."""

import trio

from chronosdb.client import Client, Event, Worker


def worker_of(function, **options) -> Worker:
    worker = Worker(grace=5)
    worker.handler("t", group="g", **options)(function)
    return worker


async def run_for(seconds: float, worker: Worker, db: Client, events: int = 1) -> None:
    await db.publish_many("t", [Event(payload=b'{"number": 7}')] * events)
    async with worker.running(db):
        await trio.sleep(seconds)


async def outcome(db: Client) -> tuple[int, list[str]]:
    """Return the number of unfinished events and the reasons of the dead letters."""
    [group] = await db.groups("t")
    return group.lag, [letter.reason async for letter in db.dlq.list("t")]
