"""No background task ends a node because its partition was deleted, moved or split midway.

Each test halts one task at one of its first pauses, removes the partition, and lets the task go on.
The node has just been restarted, so it does not trust its downtime yet.
"""

import errno
import sys
from contextlib import suppress

import pytest
import trio

from chronosdb.client import ChronosError
from chronosdb.node.runtime.scheduling import yielder
from tests.node.backup.support import Vault
from tests.support.chores import make_work
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.in_process import broker

SETTINGS = {
    "segment_bytes": 32_000,
    "checkpoint_interval_ms": 500,
    "scrub_rate_bytes": 2**20,
    "scrub_interval_ms": 1000,
    "erasure_delay_ms": 0,
}
#: The file or function in which each task is halted.
CHORES = {
    "retention": "trimming/trimmer.py:_must_seal",
    "scrub of logs": "scrub/logs.py",
    "scrub of timers": "scrub/timers.py",
    "checkpoints": "writing/checkpointer.py",
    "event index": "index/indexer.py",
    "key index": "reading/key_search.py",
    "packing": "erasing/copies.py",
    "erasure": "erasing/remover.py",
    "relays": "broker/relay.py",
    "dead letters": "broker/dead_letters.py",
    "backfill": "fired/backfill.py",
    "backups": "backup/exporter.py",
    "status": "health/pinned_logs.py",
    "statistics": "monitoring/stats.py",
    "timeline": "monitoring/timeline_report.py",
}
HALT_S = 4


class Halt:
    """Makes the tasks that run code of a file wait for some seconds, from their nth pause on."""

    def __init__(self, monkeypatch, file, nth):
        self.reached = trio.Event()
        self._file = file
        self._left = nth
        self._until_s = 0
        monkeypatch.setattr(yielder, "_BATCH", 1)
        for owner, name in ((trio.lowlevel, "checkpoint"), (trio.Event, "wait")):
            monkeypatch.setattr(owner, name, self._after(getattr(owner, name)))

    def _after(self, pause):
        async def halting(*args):
            await pause(*args)
            frame = sys._getframe()
            while frame and self._file not in f"{frame.f_code.co_filename}:{frame.f_code.co_name}":
                frame = frame.f_back
            self._left -= frame is not None
            if frame and self._left == 0:
                self._until_s = trio.current_time() + HALT_S
                self.reached.set()
            if frame and trio.current_time() < self._until_s:
                with trio.CancelScope(shield=True):  # As a thread's work would be.
                    await trio.sleep_until(self._until_s)

        return halting


async def delete(db):
    await db.delete_topic("brief")


async def split(db):
    await db.split_topic("brief", 2 * (await db.topic("brief")).partitions)


async def move(db):
    """Drain the first partition's leader, which is also the second one's follower or leader."""
    await db.cluster.drain((await db.cluster.topic("brief"))[0].leader)


async def keep_busy(db, machines, chore):
    node = machines[0]
    await make_work(db, "brief", "t", **({"replication": 2} if hasattr(node, "name") else {}))
    if chore == "relays":  # One transaction has too few pauses.
        async with (
            db.consume("brief", group="h", mode="shared") as events,
            (await anext(events)).transaction() as tx,
        ):
            tx.publish("t", b"effect")
        await db.delete_group("brief", "h")
    if chore == "backfill":
        await db.publish("brief", b"")
        async with db.consume("brief", group="h", mode="shared") as events:
            await (await anext(events)).dead_letter("as planned")
        await trio.sleep(0.1)
        for backend in (one.node.service._backend for one in machines):
            for leader in backend.broker.open_partitions():
                leader.outcomes.is_backfilled = False
                backend.backfill.led(leader)
    if chore == "packing":
        await db.update_topic("brief", retention="1d")
        await split(db)
    while True:
        await trio.sleep(1)
        await db.count_pending("brief", key="key-1")
        for path in ("/cluster", "/stats", "/timeline"):
            await Api(node).get(path)
        if chore == "backups":
            await Vault().create(db)


async def until_it_fails(work, *args):
    with suppress(ChronosError):
        await work(*args)


def cases():
    removals = [
        (broker, delete),
        (broker, split),
        *((cluster, one) for one in (delete, split, move)),
    ]
    for system, removal in removals:
        for nth in (1, 2, 4):
            mark = pytest.mark.long if system is broker and nth == 2 else pytest.mark.soak
            yield pytest.param(system, removal, nth, marks=mark)


@pytest.mark.parametrize(("system", "removal", "nth"), list(cases()))
@pytest.mark.parametrize("chore", CHORES)
async def test_a_chore_outlives_its_partition(
    clock, monkeypatch, caplog, *, chore, system, removal, nth
):
    async with system(clock, **SETTINGS) as nodes:
        machines = nodes.running if system is cluster else [nodes]
        await trio.sleep(1)
        await nodes.stop()
        await trio.sleep(5)
        await nodes.start()
        async with nodes.library(timeout_s=60) as db, trio.open_nursery() as nursery:
            await db.create_topic("t", replication=min(2, len(machines)))
            halt = Halt(monkeypatch, CHORES[chore], nth)
            nursery.start_soon(until_it_fails, keep_busy, db, machines, chore)
            with trio.fail_after(60):
                await halt.reached.wait()
                while True:
                    with suppress(ChronosError):  # The topic is not there yet, or is in use.
                        await removal(db)
                        break
                    await trio.sleep(0.2)
            await trio.sleep(HALT_S + 11)
            nursery.cancel_scope.cancel()
        assert not [error for one in machines if one.died for error in await one.failure()]
    assert not [one.message for one in caplog.records if one.levelname == "ERROR"]


async def test_a_real_error_of_the_disk_still_stops_the_node(clock, monkeypatch):
    def fail(_path):
        raise OSError(errno.EIO, "Input/output error")

    async with broker(clock, **SETTINGS) as node:
        async with node.library() as db:
            await db.create_topic("t")
            await make_work(db, "brief", "t")
        monkeypatch.setattr(node.disk, "unlink", fail)
        assert await node.failure()
