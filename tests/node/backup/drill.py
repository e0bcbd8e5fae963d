"""A disaster drill on real processes: `python -m tests.node.backup.drill [SOURCE:TARGET | recover] ...`.

Takes backups under load, kills the commands and a node, restores, and checks every event.
SOURCE and TARGET are `node`, `workers` or `cluster`.
"""

import json
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path

import trio

from chronosdb.client import Event, connect
from tests.process.harness import NodeDied, NodeProcess, Workers, chronos, free_port, now_ms

DRILLS = ("node:cluster", "cluster:workers", "workers:node", "recover")
PRELOAD_BATCHES = 200
BATCH = 500
TIMEOUT_S = 120


class Deployment(AsyncExitStack):
    """The processes of a standalone node, of workers or of a cluster."""

    def __init__(self, kind, home):
        super().__init__()
        home.mkdir()
        if kind == "workers":
            self.nodes = [Workers(home)]
        else:
            names = ["n1", "n2", "n3"] if kind == "cluster" else ["n1"]
            peers = {name: f"127.0.0.1:{free_port()}" for name in names}
            first = ",".join(f"{name}={address}" for name, address in peers.items())
            self.nodes = []
            for name, address in peers.items():
                options = ["--http", "off", "--node-id", name, "--segment-bytes", "4MB"]
                if kind == "cluster":
                    options += ["--peer-listen", address, "--initial-cluster", first]
                    options += ["--cluster-name", "blue"]
                self.nodes.append(NodeProcess(home / name, home / f"{name}.log", options))
        for node in self.nodes:
            self.push_async_exit(node)

    @property
    def servers(self):
        return ",".join(node.address for node in self.nodes)

    async def start(self):
        async with trio.open_nursery() as nursery:
            for node in self.nodes:
                nursery.start_soon(node.start, TIMEOUT_S)


class Load:
    """A publisher and a consumer, and what the node has confirmed to them."""

    def __init__(self):
        self.sent = {}
        self.stored = {}
        self.delivered = set()
        self.acked = set()
        self._numbers = count()
        self._start_ms = now_ms()

    async def publish(self, db):
        """Publish a batch; one event in ten is due now, and the others next month."""
        events = [
            Event(
                message_id=f"e{n}",
                payload=b"%08d" % n * 32,
                schedule_ts=self._start_ms + (30 * 86_400_000 + n if n % 10 else 0),
            )
            for _, n in zip(range(BATCH), self._numbers, strict=False)
        ]
        self.sent.update((event.message_id, event) for event in events)
        for one in await db.publish_many("t", events):
            self.stored[one.message_id] = (one.partition, one.offset)

    async def run(self, db, batches, task_status):
        await db.create_topic("t", 4)
        await db.create_topic("ticks", 2)
        await db.schedules.put("tick", "ticks", b"", every=1)
        async with db.consume("t", group="g", mode="shared") as events:
            for n in count():
                await self.publish(db)
                batch = await anext(aiter(events.batches()))
                ids = [event.message_id for event in batch]
                self.delivered.update(ids)
                await batch.ack()
                self.acked.update(ids)
                if n == batches:
                    task_status.started()
                await trio.sleep(0.1 if n >= batches else 0)

    async def check(self, db, stored, acked):
        """Compare every event; `stored` and `acked` must have come back. Return the count."""
        found = set()
        async for event in db.replay("t"):
            sent = self.sent[event.message_id]
            place = (event.partition, event.offset)
            assert event.payload == sent.payload
            assert event.schedule_ts == sent.schedule_ts
            assert self.stored.get(event.message_id, place) == place
            assert event.message_id not in found
            found.add(event.message_id)
        assert stored <= found
        due = {name for name in found if self.sent[name].schedule_ts == self._start_ms}
        assert {event.message_id async for event in db.pending("t")} == found - due
        again = await db.publish_many("t", [self.sent[name] for name in found])
        assert all(one.duplicate for one in again)
        redelivered = await _drain(db)
        assert due - self.delivered <= redelivered <= due - acked
        ticks = sorted([event.schedule_ts async for event in db.replay("ticks")])
        assert ticks == list(range(ticks[0], ticks[-1] + 1, 1000))
        return len(found)


async def _drain(db):
    ids = set()
    async with db.consume("t", group="g", mode="shared") as events:
        while any(group.lag or group.unknown for group in await db.groups("t")):
            with trio.move_on_after(1):
                batch = await anext(aiter(events.batches()))
                ids.update(event.message_id for event in batch)
                await batch.ack()
    return ids


async def succeed(*words):
    done = await chronos("--json", "--timeout", str(TIMEOUT_S), *words)
    assert done.code == 0, done.err
    return json.loads(done.out.splitlines()[-1])


async def kill_midway(words, directory, pattern, size=100_000):
    """Run a command, and kill -9 it when it has written a matching file of this size."""
    script = Path(sys.executable).with_name("chronos")
    started_s = now_ms() / 1000
    process = await trio.lowlevel.open_process([script, *words], stdout=subprocess.DEVNULL)
    while process.poll() is None:
        with suppress(FileNotFoundError):
            stats = (path.stat() for path in directory.rglob(pattern))
            if any(stat.st_size >= size and stat.st_mtime > started_s for stat in stats):
                process.kill()
        await trio.sleep(0.0005)
    assert process.returncode == -9, "the command ended before it could be killed"


async def refusal(node):
    """Start a node that must end instead, and return what it said."""
    with suppress(NodeDied):
        await node.start(TIMEOUT_S)
    assert not node.running
    return node.log_text()


async def backup_and_restore(home, source, target, *, faults=True):
    vault = home / "backup"
    load = Load()
    async with Deployment(source, home / "old") as old:
        await old.start()
        create = ("backup", "create", str(vault), "--server", old.servers)
        async with connect(old.servers, timeout=TIMEOUT_S) as db, trio.open_nursery() as nursery:
            await nursery.start(load.run, db, PRELOAD_BATCHES if faults else 2)
            if faults:
                for _ in range(2):
                    await kill_midway(create, vault, "*")
                await succeed(*create)
            stored = set(load.stored)
            acked = set(load.acked)
            if source == "cluster":
                await old.nodes[0].kill()
            report = await succeed(*create)
            nursery.cancel_scope.cancel()
    async with Deployment(target, home / "new") as new:
        for node in new.nodes:
            words = ("backup", "restore", str(vault), f"--data-dir={node.data_dir}", *node.options)
            if faults and node is new.nodes[0]:
                await restore_with_faults(vault, node, words)
            await succeed(*words)
        await new.start()
        if faults:
            assert "never overwrites" in (await chronos(*words)).err
        async with connect(new.servers, timeout=TIMEOUT_S) as db:
            return report | {"events_checked": await load.check(db, stored, acked)}


async def restore_with_faults(vault, node, restore):
    blob = max(vault.glob("blobs/*"), key=lambda path: path.stat().st_size)
    intact = blob.read_bytes()
    blob.write_bytes(intact[:-1] + bytes([intact[-1] ^ 1]))
    for words in (("backup", "verify", str(vault)), restore):
        done = await chronos(*words)
        assert done.code == 1, done.err
        assert str(blob) in done.err, done.err
    blob.write_bytes(intact)
    for _ in range(2):
        await kill_midway(restore, node.data_dir, "*.log")
    assert "run it again" in await refusal(node)


async def recover(home):
    load = Load()
    async with Deployment("cluster", home / "old") as old:
        await old.start()
        async with connect(old.servers, timeout=TIMEOUT_S) as db, trio.open_nursery() as nursery:
            await nursery.start(load.run, db, 20)
            stored = set(load.stored)
            acked = set(load.acked)
            await trio.sleep(3)  # All replicas have those by then.
            nursery.cancel_scope.cancel()
        for node in old.nodes:
            await node.kill()
        survivor, *others = old.nodes
        words = ("cluster", "recover", "--data-dir", str(survivor.data_dir))
        unconfirmed = await chronos(*words)
        assert unconfirmed.code == 2
        assert "MAY BE MISSING" in unconfirmed.out
        await kill_midway((*words, "--yes"), survivor.data_dir, "recover.incomplete", 0)
        await succeed(*words, "--yes")
        await survivor.start(TIMEOUT_S)
        for node in others:
            assert "removed from this cluster" in await refusal(node)
        async with connect(old.servers, timeout=TIMEOUT_S) as db:
            checked = await load.check(db, stored, acked)
    return {"events_checked": checked}


def main():
    for drill in sys.argv[1:] or DRILLS:
        with tempfile.TemporaryDirectory() as home:
            if drill == "recover":
                report = trio.run(recover, Path(home))
            else:
                report = trio.run(backup_and_restore, Path(home), *drill.split(":"))
        sys.stdout.write(f"{drill}: ok {json.dumps(report)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
