"""Controls reach the events that an application has prefetched and not started (I30)."""

import pytest
import trio


@pytest.fixture
async def events(db):
    async with db.consume("t", group="g", mode="shared", slots=2, reserves=True) as events:
        yield events


async def prefetch(db, events, **options):
    """Return a started event and a prefetched one."""
    for name in "ab":
        await db.publish("t", b"", message_id=name, **options)
    await trio.sleep(0.1)
    running, prefetched = await events.poll(reserve=True)
    assert await running.start()
    return running, prefetched


@pytest.mark.parametrize("ack", [False, True])
async def test_a_pause_takes_back_a_prefetched_event(db, events, ack):
    running, prefetched = await prefetch(db, events)
    await db.pause_group("t", "g")
    await trio.sleep(0.1)
    assert not await prefetched.start(ack=ack)
    await running.extend(60)
    await db.resume_group("t", "g")
    again = await events.receive(1)
    assert again.message_id == "b"
    assert again.attempt == 1


async def test_a_prefetched_event_can_be_cancelled(db, events):
    _, prefetched = await prefetch(db, events)
    assert (await db.cancel("t", "b", queued=True)).outcome == "cancelled"
    assert (await db.cancel("t", "a", queued=True)).outcome == "already_fired"
    assert not await prefetched.start()


async def test_a_story_shows_a_prefetched_event_as_waiting(db, events):
    await prefetch(db, events)
    assert (await db.story("t", "a")).of("g").state == "running"
    assert (await db.story("t", "b")).of("g").state == "waiting"


@pytest.mark.parametrize("ack", [False, True])
async def test_a_prefetched_event_does_not_start_after_its_expiry(db, events, ack):
    _, prefetched = await prefetch(db, events, expires_after=5)
    await trio.sleep(6)
    assert not await prefetched.start(ack=ack)
    assert (await db.story("t", "b")).of("g").state == "expired"


async def test_a_prefetched_event_does_not_start_after_an_eviction(node, db, events):
    _, prefetched = await prefetch(db, events)
    [member] = (await db.group("t", "g")).members
    async with node.library() as operator:
        await operator.evict_member("t", "g", member.member)
    await trio.sleep(1)
    assert not await prefetched.start()


@pytest.mark.parametrize("is_movable", [False, True])
async def test_a_free_member_gets_a_prefetched_event_only_if_that_may_move(db, events, is_movable):
    _, prefetched = await prefetch(db, events)
    if is_movable:
        prefetched.allow_move()
    async with db.consume("t", group="g", mode="shared") as free:
        moved = await free.receive(2)
        assert (moved is not None) == is_movable
        assert await prefetched.start() != is_movable
