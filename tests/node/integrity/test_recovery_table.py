"""One test for each row of node/RECOVERY.md, on a standalone node."""

import logging
import re

import pytest

from chronosdb.node.integrity.standalone import DataLost
from chronosdb.node.partition.views.state import saved_meta
from chronosdb.wal import DataDir, LogCorrupt, layout
from chronosdb.wal.journal_replay import read_journal
from chronosdb.wal.segment import SEGMENT_HEADER_BYTES
from tests.support.data_loss import (
    COMMIT_JOURNAL,
    FileCopy,
    accept_loss,
    corrupt_commit_journal,
    remove,
    segment_files,
    truncate_journal,
    truncate_logs,
)
from tests.support.in_process import DATA_DIR, broker
from tests.support.partition_log import FIRST, empty_journal
from tests.tidy.repository import ROOT

pytestmark = pytest.mark.usefixtures("segment_kind")

TABLE = (ROOT / "node/RECOVERY.md").read_text()
OUTCOMES = dict(re.findall(r"^\| ([A-Z]\d+) \|.*\| (\w+) \|$", TABLE, re.MULTILINE))
ACCEPTABLE = re.findall(r"[A-Z]\d+", TABLE.rpartition("--accept-loss")[2])

DATA = DataDir(DATA_DIR)
LOG = DATA.partition(FIRST.directory)
EVENTS = 20
DAY_S = 86_400


class Scene:
    """A node with `EVENTS` pending events in topic t, which a row then stops and damages."""

    def __init__(self, node):
        self.node = node

    @property
    def disk(self):
        return self.node.disk

    async def publish(self, topic="t", count=EVENTS, size=10, after=DAY_S):
        async with self.node.library() as db:
            await db.create_topic(topic)
            for _ in range(count):
                await db.publish(topic, bytes(size), after=after)

    async def kill(self):
        await self.node.end_process()
        self.disk.abandon()

    async def kill_when_quiet(self):
        """Kill the node once its records are in their log and a checkpoint, but not the journal."""
        await self.node.wait(70_000)
        await self.kill()
        assert not read_journal(self.disk, COMMIT_JOURNAL).writes

    async def roll_segments(self):
        await self.publish(count=12, size=4000, after=0)
        assert len(segment_files(self.disk, LOG)) > 2

    async def delete_old_segments(self):
        """Have retention delete segments whose last records the journal still holds."""
        await self.roll_segments()
        before = FileCopy(self.node, LOG)._disk
        async with self.node.library() as db:
            await db.update_topic("t", retention_ms=1000, dedup_window_ms=1000)
        while layout.segment_path(LOG, 0) in segment_files(self.disk, LOG):
            await self.node.wait(1000)
        await self.kill()
        return before

    async def delete_another_topic(self):
        await self.publish("other")
        before = FileCopy(self.node, DATA.partition("2-0"))
        async with self.node.library() as db:
            await db.delete_topic("other")
        await self.kill()
        return before

    def append_garbage(self, path):
        end = len(self.disk.read_file(path).rstrip(b"\0")) + 64
        self.disk.resize(path, max(end + 64, self.disk.size(path)))
        self.disk.damage(path, end, b"half a record")

    def lose_witnesses(self, *, watermarks=True, checkpoint=True):
        if watermarks:
            remove(self.disk, DATA.watermarks)
        if checkpoint:
            self.node.views.discard()


async def l1(scene):
    await scene.kill_when_quiet()
    scene.append_garbage(segment_files(scene.disk, LOG)[-1])


async def l2(scene):
    await scene.kill()
    scene.disk.write_file_atomic(layout.segment_path(LOG, 9999) + layout.TEMPORARY_SUFFIX, b"x")


async def l3(scene):
    before = await scene.delete_old_segments()
    first = layout.segment_path(LOG, 0)
    scene.disk.write_file_atomic(first, before.read_file(first))


async def l4(scene):
    await scene.kill_when_quiet()
    scene.lose_witnesses()
    scene.disk.flip_bit(segment_files(scene.disk, LOG)[-1], SEGMENT_HEADER_BYTES + 200)


async def l5(scene):
    await scene.node.stop()
    scene.lose_witnesses()
    truncate_logs(scene.disk, 0.5, LOG)


async def l6(scene):
    await scene.kill_when_quiet()
    scene.lose_witnesses(watermarks=False)
    truncate_logs(scene.disk, 0.5, LOG)


async def l7(scene):
    await scene.kill_when_quiet()
    scene.lose_witnesses(checkpoint=False)
    truncate_logs(scene.disk, 0.5, LOG)


async def l8(scene):
    await scene.roll_segments()
    await scene.kill_when_quiet()
    scene.lose_witnesses()
    remove(scene.disk, segment_files(scene.disk, LOG)[1])


async def l9(scene):
    await scene.kill_when_quiet()
    scene.lose_witnesses(watermarks=False)
    remove(scene.disk, LOG)


async def l10(scene):
    (await scene.delete_another_topic()).restore()


async def l11(scene):
    await scene.node.stop()
    metadata = FileCopy(scene.node, DATA.raft)
    await scene.node.start()
    await scene.publish("other")
    await scene.node.stop()
    metadata.restore()
    scene.lose_witnesses(checkpoint=False)


async def c1(scene):
    await scene.kill_when_quiet()
    scene.lose_witnesses(watermarks=False)


async def c2(scene):
    await scene.kill_when_quiet()
    scene.node.views.store.namespaced(FIRST.log_id).write([(b"timer:moved", b"\xc1")])


async def c3(scene):
    await scene.node.stop()
    scene.node.settings |= {"fsync": "periodic", "fsync_interval_ms": 10_000}
    scene.node.settings["checkpoint_interval_ms"] = 100
    await scene.node.start()
    await scene.publish(count=1)
    await scene.node.wait(1000)
    assert saved_meta(scene.node.views.store.namespaced(FIRST.log_id))
    await scene.node.end_process()
    scene.disk.crash(None)
    scene.node.settings["fsync"] = "batch"


async def j1(scene):
    await scene.kill()
    scene.append_garbage(segment_files(scene.disk, COMMIT_JOURNAL)[-1])


async def j2(scene):
    journal = FileCopy(scene.node, COMMIT_JOURNAL)
    await scene.node.stop()
    journal.restore()


async def j3(scene):
    await j2(scene)
    scene.disk.rename(COMMIT_JOURNAL, COMMIT_JOURNAL + ".obsolete")


async def j4(scene):
    await scene.delete_old_segments()
    assert read_journal(scene.disk, COMMIT_JOURNAL).writes[FIRST.directory][0].base_lsn == 0


async def j5(scene):
    await scene.delete_another_topic()
    assert "2-0" in read_journal(scene.disk, COMMIT_JOURNAL).writes


async def j6(scene):
    await scene.kill()
    scene.lose_witnesses(watermarks=False)
    remove(scene.disk, LOG)


async def j7(scene):
    await scene.node.wait(70_000)
    await scene.publish(count=3, after=0)
    await scene.kill()
    scene.lose_witnesses()
    truncate_logs(scene.disk, 0.2, LOG)


async def j8(scene):
    await scene.kill()
    corrupt_commit_journal(scene.disk, 0.6, scene.disk.flip_bit)


async def m1(scene):
    await scene.kill()
    scene.append_garbage(f"{DATA.raft}/journal")


async def m2(scene):
    await scene.kill()
    empty_journal(scene.disk)
    truncate_journal(scene.disk, 0.5)


async def damaged(node, row):
    scene = Scene(node)
    await scene.publish()
    await globals()[row.lower()](scene)
    return scene


def test_the_table_is_read():
    assert len(OUTCOMES) == len(re.findall(r"^\| [A-Z]\d", TABLE, re.MULTILINE)) > 20
    assert set(OUTCOMES.values()) == {"starts", "warns", "refuses"}


@pytest.mark.parametrize("row", [row for row in OUTCOMES if OUTCOMES[row] != "refuses"])
async def test_the_node_starts_with_all_synced_events(clock, caplog, row):
    async with broker(clock, segment_bytes=16 * 1024) as node:
        await damaged(node, row)
        caplog.clear()
        await node.start()
        async with node.library() as db:
            assert await db.count_pending("t") == EVENTS
        warnings = [one.message for one in caplog.records if one.levelno >= logging.WARNING]
        reported = [text for text in warnings if "torn" not in text]
        assert bool(reported) == (OUTCOMES[row] == "warns"), warnings


@pytest.mark.parametrize("row", [row for row in OUTCOMES if OUTCOMES[row] == "refuses"])
async def test_the_node_refuses_to_start_until_a_loss_is_accepted(clock, row):
    async with broker(clock, segment_bytes=16 * 1024) as node:
        await damaged(node, row)
        for _ in range(2):
            with pytest.raises((LogCorrupt, DataLost)):
                await node.start()
        if row not in ACCEPTABLE:
            with pytest.raises(DataLost, match="move that log out"):
                accept_loss(node)
            with pytest.raises(LogCorrupt):
                await node.start()
            remove(node.disk, LOG)
        assert accept_loss(node) or row not in ACCEPTABLE
        await node.start()
        await Scene(node).publish(count=1)
        async with node.library() as db:
            assert 1 <= await db.count_pending("t") <= EVENTS + 1


async def test_the_loss_of_a_segment_that_left_its_index_can_be_accepted(clock):
    async with broker(clock) as node:
        await Scene(node).publish()
        await node.stop()
        node.disk.unlink(segment_files(node.disk, LOG)[-1])
        assert accept_loss(node) == ["log 1-0 ends at lsn 0, but was synced beyond that"]
        await node.start()
        await Scene(node).publish(count=1)


async def test_the_journal_outlasts_a_start_without_the_partitions(clock):
    async with broker(clock) as node:
        scene = Scene(node)
        await scene.publish()
        await scene.kill()
        volume = FileCopy(node, DATA.partitions)
        remove(node.disk, DATA.partitions)
        with pytest.raises(DataLost, match="missing segments of the logs 1-0"):
            await node.start()
        volume.restore()
        await node.start()
        async with node.library() as db:
            assert await db.count_pending("t") == EVENTS


async def test_a_new_topic_does_not_inherit_the_log_of_one_that_the_metadata_lost(clock):
    async with broker(clock) as node:
        scene = await damaged(node, "L11")
        await node.start()
        await scene.publish("new", count=1)
        async with node.library() as db:
            assert await db.count_pending("new") == 1
            assert [one.kind for one in (await db.cluster.status()).problems] == [
                "quarantined_records"
            ]
