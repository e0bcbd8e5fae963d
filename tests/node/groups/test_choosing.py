"""Another thread may choose only a buffered event that the event loop would start at once (I30)."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import Event
from chronosdb.wire.messages.consuming import NEEDS_CLAIM


@asynccontextmanager
async def in_a_quick_loop(db, expires_ts=None):
    """Yield a subscription whose next events are announced, and their chunk."""
    await db.create_topic("quick")
    await db.publish_many("quick", [Event(payload=b"", expires_ts=expires_ts)] * 100)
    async with db.consume("quick", group="g", mode="shared", slots=1) as events:
        while not (choice := events._choose(None)):
            assert await events.receive(1)
        yield events, choice.chunk


async def test_choices_end_with_the_announcement_and_the_loop_goes_on_after_them(db):
    async with in_a_quick_loop(db) as (events, chunk):
        choices = [events._choose(None)]
        while following := events._choose(choices[-1]):
            choices.append(following)
        for choice in choices:
            events._take_chosen(choice)
        assert chunk.starts.started == chunk.starts.announced < 100
        assert (await events.receive()).position == choices[-1].index + 1


async def test_nothing_is_chosen_after_a_long_job(db):
    async with in_a_quick_loop(db) as (events, _):
        await trio.sleep(0.021)
        assert events._choose(None) is None


@pytest.mark.parametrize("cause", ["closed", "silence", "suspend", "claim", "lease", "expiry"])
async def test_nothing_is_chosen_that_may_not_start(db, cause, monkeypatch):
    async with in_a_quick_loop(db, 2**42 if cause == "expiry" else None) as (events, chunk):
        match cause:
            case "closed":
                events.close()
            case "silence":
                chunk.starts.connection.fresh_until_s = trio.current_time()
            case "suspend":
                chunk.uncounted_s -= 60
            case "claim":
                chunk.needs = bytes([NEEDS_CLAIM]) * chunk.end
            case "lease":
                events._inbox.leases._by_chunk[chunk].buffered_until_s = trio.current_time()
            case "expiry":
                monkeypatch.setattr(type(chunk.batch), "expires", lambda *_: 1)
        assert events._choose(None) is None
