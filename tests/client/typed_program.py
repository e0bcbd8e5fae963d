"""A user's program that passes Python's own types. Tests run it, and check it with strict mypy."""

import asyncio
import datetime as dt
import sys
from contextlib import suppress
from typing import assert_type
from uuid import uuid4
from zoneinfo import ZoneInfo

from chronosdb.client import Event, GroupMove, InvalidArgument, connect, sync

MINUTE = dt.timedelta(minutes=1)
BERLIN = ZoneInfo("Europe/Berlin")
LATER = dt.datetime(2100, 1, 1, 1, tzinfo=BERLIN)
LATER_MS = 4_102_444_800_000
ORDER = uuid4()


async def publish(address: str) -> None:
    async with connect(address, timeout=MINUTE) as db:
        await db.create_topic("typed", 4, retention=dt.timedelta(days=7), max_attempts=1)
        event = Event(payload="é", key="ü", message_id=ORDER, schedule_ts=LATER)
        assert assert_type(event.payload, bytes) == "é".encode()
        await db.publish_many("typed", [event])
        again = await db.publish("typed", "é", key="ü".encode(), message_id=str(ORDER), at=LATER_MS)
        assert again.duplicate
        assert again.state != "pendng"  # type: ignore[comparison-overlap]
        with suppress(InvalidArgument):
            await db.publish("typed", b"", acks="al")  # type: ignore[arg-type]
        with suppress(InvalidArgument):
            await db.create_group("typed", "g", mode="sharde")  # type: ignore[arg-type]
        await db.publish("typed", json={"order": ORDER}, key=ORDER, after=10 * MINUTE)
        soon = [e.json() async for e in db.pending("typed", start="now", end=LATER, key=ORDER)]
        assert soon == [{"order": str(ORDER)}]
        times = await db.schedules.preview(cron="0 1 * * *", tz=BERLIN, start=LATER, count=1)
        assert list(times) == [LATER_MS]


def consume(address: str) -> None:
    with sync.connect(address, timeout="1m") as db:
        assert db.reschedule("typed", ORDER, after="1h30m", key="ü").outcome == "rescheduled"
        assert db.cancel("typed", ORDER).outcome == "cancelled"
        assert db.cancel("typed", ORDER).outcome != "canceled"  # type: ignore[comparison-overlap]
        failing = uuid4()
        with db.publisher("typed", linger=dt.timedelta(milliseconds=1)) as publisher:
            publisher.send(json=[1], message_id=failing, expires_after=MINUTE).result()
        with db.consume("typed", group="g", start="2020-01-01Z") as events:
            event = next(events)
            assert event.json() == [1]
            event.extend(MINUTE)
            event.nack(dt.timedelta(0), reason="a\nb\x1b[35m")
        while (letter := db.dlq.inspect("typed", failing)) is None:
            db.ping()
        assert letter.json() == [1]
        assert db.dlq.purge("typed", ids=[failing], before=LATER) == 1
        assert [e.json() for e in db.replay("typed", by="fired", end=LATER)] == [[1]]
        beat = db.schedules.put("b", "typed", json=None, every=MINUTE, tz="utc", catch_up="1h")
        assert beat.payload == b"null"
        assert beat.every == 60
        assert beat.tz == "UTC"
        assert beat.catch_up == 3600
        assert_type(db.reset_group("typed", "g", to=LATER, force=True), list[GroupMove])
        db.delete_topic("typed")


if __name__ == "__main__":
    asyncio.run(publish(sys.argv[1]))
    consume(sys.argv[1])
