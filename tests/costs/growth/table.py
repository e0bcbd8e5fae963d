"""Everything that users have many of, and how to add, use, list and remove `count` of each.

A row is an async generator that yields the name of each phase after running it. A phase does a
constant amount of work per item. What precedes `yield SETUP` is not measured.
"""

from contextlib import AsyncExitStack
from functools import partial

import trio

from bench.reminders import PARTITIONS, YEAR_MS, Reminders
from chronosdb.client import Event
from chronosdb.wire import messages as m
from tests.support.secured import ADMIN_TOKEN
from tests.support.webhooks import URL

SETUP = "setup"


def _events(count):
    return [Event(payload=b"", key=f"k{n}", message_id=f"e{n}") for n in range(count)]


async def _raw(node, token=ADMIN_TOKEN):
    client = node.client()
    await client.connect(token)
    return client


async def _restart(node, db):
    await node.restart()
    await db.topics()


async def members(mode, node, db, count):
    """Each member takes one event, keeps it through a restart, and leaves without an ack."""
    await db.create_topic("t", 4)
    await db.create_group("t", "g", mode=mode)
    yield SETUP
    async with AsyncExitStack() as stack:
        join = partial(db.consume, "t", group="g", mode=mode, credits=1)
        fleet = [await stack.enter_async_context(join()) for _ in range(count)]
        yield "add"
        for event in _events(count):
            await db.publish_many("t", [event])
        await trio.sleep(0.05)
        taken = [one for events in fleet for one in await events.poll()]
        assert taken if mode == "ordered" else len(taken) == count
        yield "use"
        assert len((await db.group("t", "g")).members) == count
        yield "list"
        await _restart(node, db)
        await trio.sleep(0.5)
        yield "restart"
    yield "remove"


async def connections(node, db, count):
    await db.create_topic("t")
    yield SETUP
    clients = [await _raw(node) for _ in range(count)]
    for client in clients:
        await client.subscribe(credit=1)
    yield "add"
    for event in _events(count):
        await db.publish_many("t", [event])
    yield "use"
    assert (await db.stats()).connections > count
    yield "list"
    for client in reversed(clients):
        await client.close()
        await trio.testing.wait_all_tasks_blocked()
    yield "remove"


async def groups(node, db, count, **controls):
    await db.create_topic("t")
    await db.publish("t", b"")
    yield SETUP
    names = [f"g{n}" for n in range(count)]
    for name in names:
        await db.create_group("t", name, mode="shared")
        if controls:
            await db.update_group("t", name, **controls)
    yield "add"
    client = await _raw(node)
    for name in names:
        await client.subscribe(name)
        await client.ack(await client.next_event())
    yield "use"
    assert len(await db.groups("t")) == count
    yield "list"
    await _restart(node, db)
    yield "restart"
    for name in names:
        await db.delete_group("t", name)
    yield "remove"


async def topics(node, db, count):
    yield SETUP
    names = [f"t{n}" for n in range(count)]
    for name in names:
        await db.create_topic(name)
    yield "add"
    client = await _raw(node)
    for name in names:
        await client.subscribe(topic=name)
        await db.publish(name, b"")
        await client.ack(await client.next_event())
    yield "use"
    for topic in await db.topics():
        await db.groups(topic.name)
    yield "list"
    await _restart(node, db)
    yield "restart"
    for name in names:
        await db.delete_topic(name)
    yield "remove"


async def partitions(node, db, count):
    yield SETUP
    await db.create_topic("t", count)
    async with db.consume("t", group="g") as events:
        yield "add"
        for event in _events(count):
            await db.publish_many("t", [event])
            await (await anext(events)).ack()
        yield "use"
        assert len((await db.group("t", "g")).partitions) == count
        yield "list"
        await _restart(node, db)
        await trio.sleep(0.5)
        yield "restart"
    await db.delete_topic("t")
    yield "remove"


async def deliveries(mode, fail, node, db, count):
    """Keys and leases, or with `fail`, retries."""
    await db.create_topic("t")
    async with db.consume("t", group="g", mode=mode, credits=count) as events:
        yield SETUP
        held = []
        for event in _events(count):
            await db.publish_many("t", [event])
            held.append(await anext(events))
        yield "add"
        for number, one in enumerate(held):
            await (one.nack if fail else one.extend)(1000 + number)
        yield "use"
        assert len([one async for one in db.group_events("t", "g")]) == count
        yield "list"
        await _restart(node, db)
        await trio.sleep(0.5)
        yield "restart"
        for one in held[::2] + held[1::2]:
            await one.ack()
        yield "remove"


async def reminders(span_ms, node, db, count):
    """The usual dataset of `bench`, squeezed into `span_ms`, and saved by many checkpoints."""
    await db.create_topic("t", PARTITIONS)
    yield SETUP
    first_ms = node.now_ms + 86_400_000
    year = Reminders(count, first_ms)
    events = [year.event(number) for number in range(count)]
    for start in range(0, count, count // 10):
        batch = [
            Event(
                payload=b"",
                schedule_ts=first_ms + (one.schedule_ts - first_ms) * span_ms // YEAR_MS,
                message_id=one.message_id,
                key=one.key,
            )
            for one in events[start : start + count // 10]
        ]
        await db.publish_many("t", batch)
        await db.cancel_many("t", [(one.message_id, one.key) for one in batch[::11]])
        for one in batch[1::110]:
            await db.reschedule("t", one.message_id, at=one.schedule_ts + 1, key=one.key)
        await node.advance(31_000)
    yield "add"
    await _restart(node, db)
    yield "restart"
    half = {"start": first_ms, "end": first_ms + span_ms // 2}
    counted = await db.count_pending("t", **half)
    yield "count"
    assert len([one async for one in db.pending("t", **half)]) == counted
    yield "list"
    since_ms = node.now_ms
    assert await db.cancel_where("t", **half) == counted
    assert (await db.restore_cancelled("t", since=since_ms)).restored == counted
    yield "use"
    await db.delete_topic("t")
    yield "remove"


async def schedules(node, db, count):
    await db.create_topic("t")
    yield SETUP
    names = [f"s{n}" for n in range(count)]
    for name in names:
        await db.schedules.put(name, "t", b"", cron="0 0 1 1 *")
    yield "add"
    for name in names:
        await db.schedules.trigger(name)
    yield "use"
    assert len([one async for one in db.schedules.list()]) == count
    yield "list"
    await _restart(node, db)
    yield "restart"
    for name in names:
        await db.schedules.delete(name)
    yield "remove"


async def webhooks(node, db, count):
    await db.create_topic("t")
    yield SETUP
    names = [f"g{n}" for n in range(count)]
    for name in names:
        await db.webhooks.create("t", name, URL)
    yield "add"
    await db.publish("t", b"{}")
    await trio.sleep(0.5)
    yield "use"
    assert sum(one.status.delivered for one in await db.webhooks.list()) == count
    yield "list"
    await _restart(node, db)
    yield "restart"
    async with trio.open_nursery() as nursery:  # Each deletion waits for a sender to leave.
        for name in names:
            nursery.start_soon(db.webhooks.delete, "t", name)
    yield "remove"


async def users(node, db, count):
    """Each user is connected while the others are added and removed."""
    yield SETUP
    tokens = {}
    clients = []
    for name in [f"u{n}" for n in range(count)]:
        tokens[name] = (await db.auth.create_user(name, ["publish:t"])).token
        clients.append(await _raw(node, tokens[name]))
    yield "add"
    for client in clients:
        await client.call(m.ListTopics)
    yield "use"
    assert len(await db.auth.users()) >= count
    yield "list"
    await _restart(node, db)
    clients = [await _raw(node, token) for token in tokens.values()]
    yield "restart"
    for name in tokens:
        await db.auth.delete_user(name)
    yield "remove"


#: Each row, and the larger of its two sizes in a full run.
ROWS = {
    **{
        f"{mode} members": (partial(members, mode), 500)
        for mode in ("shared", "keyed", "fair", "ordered")
    },
    "connections": (connections, 1000),
    "groups": (groups, 1000),
    "limited groups": (partial(groups, concurrency=5), 500),
    "topics": (topics, 500),
    "partitions": (partitions, 500),
    "keys of a keyed group": (partial(deliveries, "keyed", False), 1000),
    "keys of a fair group": (partial(deliveries, "fair", False), 1000),
    "leases": (partial(deliveries, "shared", False), 1000),
    "retries": (partial(deliveries, "shared", True), 1000),
    "reminders": (partial(reminders, YEAR_MS), 20_000),
    "schedules": (schedules, 1000),
    "webhooks": (webhooks, 250),
    "users": (users, 1000),
}
