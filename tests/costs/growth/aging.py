"""Compare the cost of each listing on an aged node with that on a fresh one (I38).

Both have the same live data: a distant timer for each user, one postponed job and one dead letter
from the first day, and a schedule. The topics keep their whole history, as they do by default.
"""

import tempfile
from contextlib import nullcontext
from unittest.mock import patch

import trio
from trio.testing import MockClock

from chronosdb.client import Event
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.environment import _open_level_kv
from tests.support.http_api import Api
from tests.support.in_process import broker

DAY_MS = 86_400_000
#: The dashboard's requests, and the other listings of the HTTP API.
PATHS = (
    *("/cluster", "/stats", "/timeline", "/history", "/topics", "/webhooks"),
    *("/schedules", "/schedules/daily", "/topics/jobs", "/topics/jobs/partitions"),
    *("/topics/jobs/groups", "/topics/jobs/groups/g", "/topics/jobs/erasure"),
    *("/topics/jobs/dead-letters", "/topics/jobs/dead-letters/causes"),
    *(f"/topics/jobs/groups/g/events?state={state}" for state in ("running", "retrying")),
    *(f"/topics/jobs/{call}?message_id=postponed" for call in ("event", "story")),
    *(f"/topics/timers/{call}{by}" for call in ("events", "count") for by in ("", "?key=user-1")),
    "/topics/timers/events?contains=nothing",
    "/topics/jobs/events",
    "/topics/jobs/replay?key=postponed",
    "/topics/jobs/replay?by=fired&newest_first=true&limit=10",
    "/topics/jobs/replay?by=fired&newest_first=true&key=postponed",
)


async def _listed(items):
    return [one async for one in items]


CALLS = {
    "pending": lambda db: _listed(db.pending("timers")),
    "count_pending": lambda db: db.count_pending("timers"),
    "get of an unknown id": lambda db: db.get("jobs", "unknown"),
    "cancel of an unknown id": lambda db: db.cancel("jobs", "unknown", retries=True),
    "cancel_where": lambda db: db.cancel_where("timers", key="user-1", dry_run=True),
    "cancel_where with retries": lambda db: db.cancel_where(
        "jobs", key="postponed", retries=True, dry_run=True
    ),
    "erase": lambda db: db.erase("jobs", key="postponed", dry_run=True),
    "dlq.list": lambda db: _listed(db.dlq.list("jobs")),
    "replay by key": lambda db: _listed(db.replay("jobs", key="postponed")),
}


async def _day(node, db, day, users):
    """Replace every timer, move and cancel some, and run a job for each user. One of them fails."""
    timers = [
        Event(payload=b"t", message_id=name, key=name, schedule_ts=due_ms)
        for n in range(users)
        for name, due_ms in [(f"user-{n}", node.now_ms + 365 * DAY_MS + n * DAY_MS // users)]
    ]
    await db.publish_many("timers", timers, replace=True)
    await db.reschedule("timers", "user-0", key="user-0", after="400d")
    await db.publish("jobs", b"", message_id=f"cancelled-{day}", after="90d")
    await db.cancel("jobs", f"cancelled-{day}")
    await db.publish("jobs", b"bad", message_id=f"bad-{day}")
    jobs = [
        Event(payload=b"j" * 100, key=f"order-{day}-{n}", schedule_ts=node.now_ms + 200)
        for n in range(users)
    ]
    await db.publish_many("jobs", jobs)
    async with db.consume("jobs", group="g", mode="shared") as events:
        with trio.move_on_after(0.5):
            async for batch in events.batches():
                if not {b"later", b"bad"} & {event.payload for event in batch}:
                    await batch.ack()
                    continue
                for event in batch:
                    if event.payload == b"later":
                        await event.nack("300d", counts=False)
                    elif event.payload == b"bad":
                        await event.dead_letter("as planned")
                    else:
                        await event.ack()
    if day:
        await db.dlq.purge("jobs", ids=[f"bad-{day}"])
    await db.create_topic(f"brief-{day}")
    await db.create_group("jobs", f"brief-{day}", start="latest")
    await db.delete_group("jobs", f"brief-{day}")
    await db.delete_topic(f"brief-{day}")


async def _costs(days, users, meter, folder):
    async with broker(trio.lowlevel.current_clock(), start=False) as node:
        if folder:
            node.views.open = lambda _path, nbytes: _open_level_kv(folder, nbytes)
        await node.start()
        async with node.library() as db:
            await db.create_topic("timers", 2)
            await db.create_topic("jobs", 2)
            await db.publish("jobs", b"later", message_id="postponed", key="postponed")
            await db.schedules.put("daily", "jobs", b"", every="1d", overlap="skip")
        for day in range(days):
            await node.advance(DAY_MS)
            async with node.library() as db:
                await _day(node, db, day, users)
        await trio.sleep(60)
        async with node.library() as db:
            return await _measure(node, db, meter)


async def _measure(node, db, meter):
    async def get(path):
        (await Api(node).send("GET", path)).raise_for_status()

    calls = {path: lambda _, path=path: get(path) for path in PATHS} | CALLS
    costs = {}
    for name, call in calls.items():
        samples = []
        for _ in range(3):
            await trio.sleep(2.1)  # The timeline is cached for two seconds.
            with meter() as take:
                await call(db)
                samples.append(take().total())
        costs[name] = sorted(samples)[1]
    return costs


def costs_after(days, users, meter, *, on_leveldb=False):
    """Return the median cost of each call after some days of work."""
    with (
        patch.object(Clock, "watch", staticmethod(trio.sleep_forever)),
        tempfile.TemporaryDirectory() if on_leveldb else nullcontext() as folder,
    ):
        return trio.run(_costs, days, users, meter, folder, clock=MockClock(autojump_threshold=0))
