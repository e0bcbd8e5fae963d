"""`chronos erase` against real nodes: afterwards no file of any data directory holds the bytes."""

import json
import random
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from chronosdb.client import Event, connect
from tests.process.cluster_nodes import Cluster
from tests.process.harness import NodeProcess, chronos, now_ms

CANARY = b"canary@example.org"
FLAGS = ("--http", "off", "--erasure-delay", "1s", "--checkpoint-interval", "100ms")


def holders(directory):
    found = []
    for path in filter(Path.is_file, directory.rglob("*")):
        with suppress(FileNotFoundError):  # The nodes are running, and delete files.
            if CANARY in path.read_bytes():
                found.append(path)
    return found


async def fill(db):
    """Store enough for index files, and a transaction's copy. Return the other keys' events."""
    await db.create_topic("t", 2)
    rng = random.Random(0)
    events = [
        Event(
            payload=CANARY if n % 100 == 7 else rng.randbytes(500),
            message_id=f"e{n}",
            key=f"k{n % 100}",
            schedule_ts=now_ms() + rng.choice([0, rng.randrange(10**6, 10**7)]),
        )
        for n in range(5000)
    ]
    await db.publish_many("t", events)
    async with db.transaction() as tx:
        tx.publish("t", CANARY, key="k7")
    await trio.sleep(1)
    return {e.message_id: e.payload for e in events if e.payload != CANARY}


async def stored(db):
    return {e.message_id: e.payload async for e in db.replay("t")}


@pytest.mark.soak
async def test_the_command_erases_a_key_through_a_kill(tmp_path):
    async with NodeProcess(tmp_path / "data", tmp_path / "log", FLAGS) as node:
        await node.start()
        async with connect(node.address) as db:
            kept = await fill(db)
        assert (await chronos("erase", "t", "--key", "k7", node=node)).code == 2
        done = await chronos("--json", "erase", "t", "--key", "k7", "--yes", node=node)
        assert json.loads(done.out)["events"] == 51
        await node.kill()
        await node.start()
        assert "done" in (await chronos("erase", "t", "--status", "--wait", node=node)).out
        assert holders(tmp_path / "data") == []
        async with connect(node.address) as db:
            assert await stored(db) == kept


@pytest.mark.soak
async def test_no_replica_keeps_the_bytes_although_one_was_down(tmp_path):
    cluster = Cluster(tmp_path, FLAGS)
    async with cluster.running(), connect(cluster.servers, timeout=30) as db:
        kept = await fill(db)
        away = (await cluster.leaders("t"))[0]
        await cluster.kill(away)
        assert (await db.erase("t", key="k7")).events == 51
        await trio.sleep(3)
        assert not (await db.erasure_status("t")).done
        assert holders(tmp_path)
        await cluster.start(away)
        with trio.fail_after(60):
            while not (await db.erasure_status("t")).done:  # noqa: ASYNC110 - other processes
                await trio.sleep(0.2)
        assert holders(tmp_path) == []
        assert await stored(db) == kept
