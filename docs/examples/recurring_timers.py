"""A daily digest at each user's local time, as one timer per user that arms itself again.

Run it with `chronos worker recurring_timers:worker`, and call `arm` whenever a preference changes.
"""

import datetime as dt
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from zoneinfo import ZoneInfo

from chronosdb.client import Client, Delivery, Worker

#: Stands for your own database: each subscribed user's local time and zone.
preferences: dict[str, tuple[dt.time, ZoneInfo]] = {}


def next_time(user: str, after: dt.datetime) -> dt.datetime:
    """Return the user's first digest time after `after`. Local days keep it through clock changes."""
    time, zone = preferences[user]
    today = after.astimezone(zone).date()
    times = (dt.datetime.combine(today + dt.timedelta(days), time, zone) for days in range(3))
    return next(one for one in times if one.timestamp() > after.timestamp())


async def arm(db: Client, user: str, now: dt.datetime) -> None:
    """Start or move a user's timer. To stop it, delete the preference."""
    await db.publish("digest-timers", user, message_id=user, at=next_time(user, now), replace=True)


@asynccontextmanager
async def topics(db: Client) -> AsyncIterator[None]:
    """Create the topics. Timers get the most attempts, because a dead letter would end the chain."""
    await db.create_topic("digest-timers", max_attempts=65_535)
    await db.create_topic("digests")
    yield


worker = Worker(lifespan=topics)


@worker.handler("digest-timers", group="timers", concurrency=64)
async def tick(user: str, event: Delivery) -> None:
    """Ack the timer, publish the job and arm the next timer: all three once, or none."""
    if user not in preferences:
        return
    # Counting from the delivery gives one digest after an outage, however long it was.
    now = dt.datetime.fromtimestamp((event.schedule_ts + event.lateness_ms) / 1000, dt.UTC)
    async with event.transaction() as tx:
        tx.publish("digests", user)
        tx.publish("digest-timers", user, message_id=user, at=next_time(user, now), replace=True)
