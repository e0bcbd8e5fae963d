"""A read that hangs holds up its caller, but not the event loop."""

import threading
import time
from random import Random

import pytest
import trio

from chronosdb.node.runtime.disk.disk_watch import DiskWatch
from chronosdb.node.runtime.disk.loop_reads import ReadNeeded, read_retrying, try_read
from chronosdb.node.runtime.disk.watched_views import WatchedViews
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import LevelKV, MemoryKV
from tests.support.in_process import topic_broker
from tests.support.raw_client import event

ROWS = [(n.to_bytes(2), b"x") for n in range(1000)]


async def test_leveldb_reads_give_way_while_one_hangs(tmp_path, monkeypatch):
    root = Environment().watched().open_views(str(tmp_path / "views"), 1 << 20)
    views = root.namespaced(b"p")
    keys = [key for key, _ in ROWS]
    views.write(ROWS)
    assert await read_retrying(lambda: list(views.scan())) == ROWS
    assert await read_retrying(views.get_many, keys) == [b"x"] * len(ROWS)
    disk = threading.Event()
    get = LevelKV.get_many
    found = []
    monkeypatch.setattr(LevelKV, "get_many", lambda *args: disk.wait(20) and get(*args))

    async def read(key):
        found.append(await read_retrying(views.get, key))

    async with trio.open_nursery() as nursery:
        for key in keys[:3]:
            nursery.start_soon(read, key)
        await trio.sleep(0.1)
        with pytest.raises(ReadNeeded):
            try_read(views.get, keys[-1])
        assert found == []
        assert views.last() == keys[-1]
        disk.set()
    assert found == [b"x"] * 3
    root.close()


async def test_requests_wait_for_a_stalled_lookup_and_then_get_the_right_answer(node, client):
    await client.publish(event("a"))
    await node.restart()  # The id is now in the views only.
    await client.reconnect()
    other = await node.connect()
    await client.publish(event("b"))
    async with trio.open_nursery() as nursery:
        with node.threads.held("read_on_loop"):
            request = await client.publish_later(event("a"))
            found = []

            async def get():
                found.append(await other.get("a"))

            nursery.start_soon(get)
            await trio.sleep(1)
            assert not found
    assert found[0].offset == 0
    with trio.fail_after(1):
        assert (await client.reply(request)).duplicates == b"\1"


async def test_a_stalled_load_of_timers_loses_none(clock):
    async with topic_broker(clock, memory_budget_bytes=512) as (node, client):
        due_ms = node.now_ms + 60_000
        await client.publish(*(event(str(n), due_ms + n) for n in range(300)))
        await node.restart()
        await client.reconnect()
        await client.subscribe("g", credit=1000)
        with node.threads.held("read_on_loop"), node.threads.held("read"):
            clock.jump(120)
            await trio.sleep(1)
        assert [one.offset for one in await client.drain(1000)] == list(range(300))


async def test_a_slow_read_is_made_once(tmp_path, monkeypatch):
    root = Environment().watched().open_views(str(tmp_path / "views"), 1 << 20)
    root.write(ROWS)
    get_many = LevelKV.get_many
    calls = []

    def slow(store, keys):
        calls.append(keys)
        time.sleep(0.03)
        return get_many(store, keys)

    monkeypatch.setattr(LevelKV, "get_many", slow)
    keys = [key for key, _ in ROWS[:3]]
    assert await read_retrying(lambda: list(map(root.get, keys))) == [b"x"] * 3
    assert calls == [[key] for key in keys]
    root.close()


def stalling_views():
    """Return a store whose every read needs a wait, and the list of those waits."""
    waits = []

    def stall(read):
        async def complete():
            waits.append(read())

        raise ReadNeeded(complete)

    return WatchedViews(MemoryKV(), DiskWatch(stall)), waits


@pytest.mark.parametrize("seed", range(30))
async def test_a_kept_read_is_never_older_than_a_write(seed):
    rng = Random(seed)
    (root, _) = stalling_views()
    views = root.namespaced(b"p")
    keys = [bytes([n]) for n in range(12)]
    views.write((key, b"old") for key in keys[::2])
    writes = iter(range(6))

    def write():
        if (number := next(writes, None)) is None:
            return
        store, prefix = rng.choice([(views, b""), (root, b"p")])
        low, high = (prefix + key for key in sorted(rng.sample(keys, 2)))
        rng.choice(
            [
                lambda: store.write([(low, b"%d" % number)]),
                lambda: store.write((), [low]),
                lambda: store.delete_range(low, high),
                lambda: store.delete_range(high),
            ]
        )()

    def read():
        return views.get(keys[2]), list(views.scan(keys[1])), views.get_many(keys[5:9])

    assert await read_retrying(read, resumed=write) == read()


async def test_writes_to_other_rows_cost_a_reader_nothing():
    root, waits = stalling_views()
    views = root.namespaced(b"p")
    views.write(ROWS)

    def write():
        views.write([ROWS[500]], [ROWS[600][0]])
        root.namespaced(b"q").delete_range(b"")

    await read_retrying(lambda: (views.get(ROWS[0][0]), next(views.scan())), resumed=write)
    assert len(waits) == 2
