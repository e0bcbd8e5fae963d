"""An unfinished event is found by its id at any age (I38)."""

import pytest
import trio

from chronosdb.client import Event
from chronosdb.node.partition.views import old_events
from tests.node.fired.letters import publish, read
from tests.support.http_api import Api

WINDOW_S = 4


@pytest.fixture
async def aged(node):
    """A client, and a topic in which the retry of the event "job" has outlasted the window."""
    async with node.library() as db:
        await db.update_topic("t", dedup_window_ms=1000 * WINDOW_S)
        await snooze(db, "job")
        await age(node, db)
        yield db


async def snooze(db, message_id):
    """Publish an event and postpone it. Ack the group's other events."""
    await db.publish("t", b"x", message_id=message_id)
    async with db.consume("t", group="g", mode="shared") as events:
        while (event := await anext(events)).message_id != message_id:
            await event.ack()
        await event.nack("10d", counts=False)


async def age(node, db):
    """Let the window pass, and a checkpoint drop the expired ids."""
    for seconds in (61, 31):
        await node.advance(1000 * seconds)
        await db.publish("t", b"", after="100d")
    await trio.sleep(0.5)


def entries(node):
    return sum(b"old:id:" in key for key, _ in node.views.store.scan())


async def retrying(db):
    return [one async for one in db.group_events("t", "g", state="retrying")]


async def test_every_lookup_finds_it(node, aged):
    assert (await aged.get("t", "job")).state == "fired"
    assert await aged.story("t", "job")
    assert all(await aged.get_many("t", [("job", None)]))
    assert (await Api(node).get("/topics/t/events/job"))["state"] == "fired"
    assert (await aged.cancel("t", "job")).outcome == "already_fired"


@pytest.mark.parametrize("reach", ["retries", "running"])
async def test_a_cancel_ends_it(aged, reach):
    assert (await aged.cancel("t", "job", **{reach: True})).outcome == "partly_cancelled"
    assert await retrying(aged) == []


async def test_its_id_can_be_published_again(aged):
    assert not (await aged.publish("t", b"other", message_id="job")).duplicate
    assert (await aged.get("t", "job")).payload == b"other"


@pytest.mark.parametrize("are_both_old", [False, True])
async def test_a_cancel_reaches_it_behind_a_later_event_of_its_id(node, aged, are_both_old):
    await snooze(aged, "job")
    if are_both_old:
        await age(node, aged)
    assert len(await retrying(aged)) == 2
    await aged.cancel("t", "job", retries=True)
    assert await retrying(aged) == []


async def test_it_is_forgotten_a_window_after_it_has_finished(node, aged):
    assert entries(node) == 1
    await aged.cancel("t", "job", retries=True)
    assert await aged.get("t", "job")
    await age(node, aged)
    assert await aged.get("t", "job") is None
    assert entries(node) == 0


@pytest.mark.parametrize("lost", [b"nothing", b"old:", b""], ids=["kept", "of 0.8.0", "rebuilt"])
async def test_it_is_found_after_a_restart_with_any_views(node, aged, lost):
    await node.stop()
    node.views.store.write((), [key for key, _ in node.views.store.scan() if lost in key])
    await node.start()
    assert await aged.get("t", "job")


async def test_a_new_group_makes_forgotten_events_unfinished(node, db):
    await db.update_topic("t", dedup_window_ms=1000 * WINDOW_S)
    await db.publish("t", b"", message_id="job")
    await age(node, db)
    assert await db.get("t", "job") is None
    await db.create_group("t", "late")
    assert [one.outcome for one in await db.cancel_many("t", [("job", None)], queued=True)] == [
        "cancelled"
    ]


async def test_a_search_holds_up_no_publish_and_does_not_cancel_it(node, db):
    await db.update_topic("t", dedup_window_ms=1000 * WINDOW_S)
    await db.publish("t", b"", message_id="job")
    await age(node, db)
    await db.create_group("t", "late")

    async def cancel():
        assert (await db.cancel("t", "job")).outcome == "already_fired"

    async with trio.open_nursery() as nursery:
        with node.threads.held(""), trio.fail_after(1):  # The search's steps have no name.
            nursery.start_soon(cancel)
            await trio.sleep(0.1)
            await db.publish("t", b"new", message_id="job", after="1h")
            assert nursery.child_tasks
    assert (await db.get("t", "job")).state == "pending"


async def test_it_is_found_among_many_unknown_ids(aged):
    names = [*((f"no-{n}", None) for n in range(300)), ("job", None)]
    assert [one is not None for one in await aged.get_many("t", names)] == [False] * 300 + [True]


@pytest.mark.long
async def test_a_backlog_is_found_while_it_is_indexed_in_steps(node, aged, monkeypatch):
    await aged.publish_many("t", [Event(payload=b"", message_id=f"e{n}") for n in range(60)])
    await node.restart()
    monkeypatch.setattr(old_events, "_STEP", 4)
    await age(node, aged)
    assert entries(node) < 30
    with trio.fail_after(30):
        while entries(node) < 61:
            assert await aged.get("t", "e59")
            await trio.sleep(1)


@pytest.mark.parametrize("entrance", ["single", "batch", "http"])
async def test_it_hides_no_later_event_of_its_id_in_another_partition(node, db, entrance):
    await db.create_topic("u", 2, dedup_window_ms=1000 * WINDOW_S)
    await db.create_group("u", "idle")
    old = await db.publish("u", b"old", message_id="job")
    for seconds in (61, 31):
        await node.advance(1000 * seconds)
        await db.publish("u", b"", key="job", after="100d")
    await trio.sleep(0.5)
    new = await db.publish("u", b"new", message_id="job", key="ann", after="1h")
    assert new.partition != old.partition
    if entrance == "single":
        assert (await db.get("u", "job")).payload == b"new"
        await db.cancel("u", "job")
    elif entrance == "batch":
        assert (await db.get_many("u", [("job", None)] * 2))[0].payload == b"new"
        await db.cancel_many("u", [("job", None)] * 2)
    else:
        assert (await Api(node).get("/topics/u/events/job"))["payload"] == "new"
        await Api(node).delete("/topics/u/events/job")
    assert await db.count_pending("u", key="ann") == 0


async def test_a_schedule_skips_behind_an_old_run(node, db):
    await db.update_topic("t", dedup_window_ms=1000 * WINDOW_S)
    await db.create_group("t", "g")
    await db.schedules.put("s", "t", b"run", every="1m", overlap="skip")
    for _ in range(4):
        await age(node, db)
    assert [one.payload async for one in db.replay("t", by="fired")] == [b"run"]


@pytest.mark.long
async def test_it_is_found_after_a_split_and_a_failover(nodes):
    async with nodes.library(timeout_s=30) as db:
        await db.create_topic("t", dedup_window_ms=1000 * WINDOW_S)
        for name in "abcd":
            await snooze(db, name)
        await trio.sleep(2 * WINDOW_S)
        await db.publish("t", b"", after="100d")
        await trio.sleep(35)
        await db.split_topic("t", 2)
        await nodes[(await nodes.wait_for_leaders()).leaders[0]].kill()
        for name in "abcd":
            assert (await db.cancel("t", name, retries=True)).outcome == "partly_cancelled"
        assert await retrying(db) == []


async def pass_time(db, seconds):
    """Let the window move, with commits that fire nothing."""
    for _ in range(seconds):
        await trio.sleep(1)
        await db.publish("t", b"", after="100d")


async def test_it_is_found_as_soon_as_it_has_ended(db):
    await db.update_topic("t", dedup_window_ms=1000 * WINDOW_S)
    await db.create_group("t", "g", mode="shared")
    await db.publish("t", b"", message_id="job")
    await pass_time(db, 2 * WINDOW_S)  # Too short for a checkpoint.
    await read(db, "g", for_s=0.1)
    assert (await db.story("t", "job")).status == "succeeded"
    await pass_time(db, 2 * WINDOW_S)
    assert await db.story("t", "job") is None


async def test_it_is_found_if_it_ends_before_its_backlog_is_indexed(node, db, monkeypatch):
    monkeypatch.setattr(old_events, "_STEP", 1)
    await db.update_topic("t", dedup_window_ms=60_000)
    await db.create_group("t", "g", mode="shared")
    names = await publish(db, 20)
    await pass_time(db, 1)
    await node.restart()
    await age(node, db)
    await read(db, "g", for_s=0.1)
    assert entries(node) < 20
    assert all(await db.get_many("t", [(name, None) for name in names]))


async def test_it_is_found_if_it_ends_soon_after_a_rerun(node, db):
    await db.update_topic("t", dedup_window_ms=1000 * WINDOW_S, max_attempts=1)
    [name] = await publish(db, 1)
    await read(db, "g", fail=True)
    await age(node, db)
    await db.dlq.retry("t")
    await read(db, "g", for_s=0.1)
    assert (await db.story("t", name)).status == "succeeded"


async def test_it_is_found_while_it_runs_after_an_early_ack(db):
    await db.update_topic("t", dedup_window_ms=1000 * WINDOW_S)
    await db.publish("t", b"", message_id="job")
    async with db.consume("t", group="g", mode="shared") as events:
        event = await anext(events)
        event.ack_early()
        await pass_time(db, 45)
        assert (await db.story("t", "job")).status == "running"
        event.report("succeeded", result=1)
        await trio.sleep(0.5)
    assert (await db.story("t", "job")).of("g").result == 1
