"""A backup machine for in-process nodes, and a comparison of what two nodes hold."""

from contextlib import asynccontextmanager

import trio

from chronosdb.client import Event
from chronosdb.client.backup_source import BackupSource
from chronosdb.node.backup.create import create_backup
from chronosdb.node.backup.recover import plan_recovery, recover
from chronosdb.node.backup.repository import Repository
from chronosdb.node.backup.restore import restore_backup
from chronosdb.node.configuration.config import Config
from chronosdb.testing.machine import DATA_DIR, Machine
from chronosdb.testing.memory_disk import MemoryDisk
from tests.support.in_cluster import Cluster
from tests.support.in_process import START_MS, broker

FAR_MS = START_MS + 365 * 86_400_000


class Vault(Machine):
    """The machine that runs the backup commands."""

    def __init__(self):
        super().__init__(None, {}, start_ms=START_MS)

    @property
    def repository(self):
        return Repository(self.disk, "/backup")

    async def create(self, db, *, before=None, **options):
        """Take a backup. `before` is (method of the source, number of the call, async action)."""
        source = BackupSource(db)
        calls = 0
        if before:
            name, nth, action = before
            method = getattr(source, name)

            async def interrupted(*args):
                nonlocal calls
                calls += 1
                if calls == nth:
                    await action()
                return await method(*args)

            setattr(source, name, interrupted)
        done = await create_backup(self.environment(), source, "/backup", **options)
        assert not before or calls >= nth
        return done

    def restore(self, machine, number=None, **options):
        config = Config(data_dir=DATA_DIR, **machine.settings)
        return restore_backup(machine.environment(), self.repository, config, number, **options)

    @asynccontextmanager
    async def restored(self, number=None):
        """Yield a client of a standalone node restored from the backup."""
        async with broker(
            trio.lowlevel.current_clock(), start=False, seed=9, segment_bytes=1_000_000
        ) as node:
            self.restore(node, number)
            await node.start()
            async with node.library() as db:
                yield db


@asynccontextmanager
async def source(clock, partitions=2, topic=None, **settings):
    """Yield a standalone node with topic "t", a client and an empty vault."""
    async with broker(clock, **settings) as node, node.library() as db:
        await db.create_topic("t", partitions, **(topic or {}))
        yield node, db, Vault()


@asynccontextmanager
async def new_cluster(*names):
    async with trio.open_nursery() as nursery:
        nodes = Cluster(nursery, names, 20, {"cluster_name": "blue"})
        yield nodes
        for node in nodes.nodes.values():
            await node.kill()


async def restore(node, vault, **options):
    """Restart a node on an empty disk, into which the newest backup was restored."""
    await node.crash()
    node.views.discard()
    node.disk = MemoryDisk()
    vault.restore(node, **options)
    await node.start()


async def publish(db, prefix, count=10, *, due_ms=FAR_MS, size=10, topic="t"):
    events = [
        Event(payload=bytes([n % 256]) * size, message_id=f"{prefix}-{n}", schedule_ts=due_ms)
        for n in range(count)
    ]
    return await db.publish_many(topic, events)


async def drain(db, group="g", *, ack=True):
    """Ack or nack everything that is due, and return the ids."""
    ids = []
    async with db.consume("t", group=group) as events:
        with trio.move_on_after(2):
            async for event in events:
                ids.append(event.message_id)
                await (event.ack() if ack else event.nack())
    return sorted(ids)


async def pending(db):
    return {e.message_id: (e.offset, e.schedule_ts, e.payload) async for e in db.pending("t")}


def files(disk):
    return {path: disk.read_file(path) for path in disk.files()}


def recover_node(node):
    with plan_recovery(node.environment(), DATA_DIR) as plan:
        recover(node.environment(), plan)
    return plan
