"""A split is refused beforehand, completes, or leaves the topic as it was."""

from contextlib import suppress
from itertools import count
from random import Random

import pytest
import trio

from chronosdb.client import ChronosError, Conflict, InvalidArgument
from chronosdb.node.replication import leader
from chronosdb.node.splitting.copier import Copier
from chronosdb.node.splitting.splits import Splits
from chronosdb.wal import DiskFull
from tests.node.splitting.support import KEYS, drain, fill, folders
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.in_process import broker
from tests.support.soak import soak


@pytest.mark.parametrize(
    ("wanted", "advice"), [(7, "use 6 or 12"), (1, "use 6"), (5000, "use 768")]
)
async def test_another_count_is_refused_with_the_nearest_valid_ones(clock, wanted, advice):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", 3)
        with pytest.raises(InvalidArgument, match=f"{advice} instead"):
            await db.split_topic("t", wanted)


@pytest.mark.long
async def test_a_dry_run_reports_the_size_and_changes_nothing(site):
    async with site() as (nodes, db):
        await fill(db, "old")
        await trio.sleep(1)
        status = await db.split_topic("t", 4, dry_run=True)
        assert status.phase == "planned"
        assert status.total_bytes > 3 * len(nodes) * len(KEYS) * 20
        assert (await db.split_status("t")).phase == "none"


async def test_a_split_is_refused_without_disk_space(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish("t", b"x" * 500_000)
        node.leave_free(100_000)
        with pytest.raises(Conflict, match="free or add disk space"):
            await db.split_topic("t", 2)


@pytest.mark.long
async def test_a_long_job_that_could_not_be_resumed_makes_the_split_give_up(site):
    async with site(lease_grace_ms=0) as (nodes, db):
        await fill(db, "job")
        before = list(map(folders, nodes))
        async with db.consume("t", group="g", mode="shared") as events:
            running = await events.receive(1)
            with pytest.raises(Conflict, match="longer max_pause"):
                await db.split_topic("t", 2, max_pause=3)
            assert await events.receive(1) is not None
            await running.extend(1)
        await trio.sleep(1)
        assert list(map(folders, nodes)) == before


@pytest.mark.long
async def test_a_cancelled_split_removes_its_copies_and_can_be_repeated(site):
    async with site(catch_up_bytes=100_000) as (nodes, db):
        for _ in range(6):
            await db.publish("t", b"x" * 500_000)
        before = list(map(folders, nodes))
        await db.split_topic("t", 2, wait=False)
        await trio.sleep(6)
        status = await db.split_status("t")
        assert 0 < status.copied_bytes < status.total_bytes / 2
        assert (await db.cancel_split("t")).phase == "failed"
        await trio.sleep(1)
        assert list(map(folders, nodes)) == before
        assert (await db.split_topic("t", 2)).partitions == 2


@pytest.mark.long
async def test_a_replica_that_was_down_gets_the_new_partitions(clock):
    async with cluster(clock) as nodes:
        await nodes.topic(partitions=1)
        async with nodes.library(timeout_s=30) as db:
            await fill(db, "old")
            await nodes["n3"].kill()
            await db.split_topic("t", 2)
            await nodes["n3"].start()
            await trio.sleep(10)
            await db.cluster.transfer("n3", topic="t", partition=1)
            assert len(await drain(db)) == len(KEYS)


@pytest.mark.long
async def test_a_power_cut_does_not_bring_back_the_marker_of_a_finished_copy(clock):
    async with broker(clock) as node:
        async with node.library() as db:
            await db.create_topic("t")
            await fill(db, "old")
            await db.split_topic("t", 2)
        await node.stop()
        # This is what a kill leaves between deleting the marker and syncing the directory.
        marker = f"/data/partitions/{folders(node)[-1]}.removed"
        node.disk.open(marker, create=True).close()
        node.disk.fsync_dir("/data/partitions")
        node.disk.unlink(marker)
        await node.start()
        await node.crash()
        await node.start()
        async with node.library() as db:
            assert len(await drain(db)) == len(KEYS)


@pytest.mark.long
async def test_a_replica_with_stale_metadata_copies_nothing_from_after_the_split(
    clock, monkeypatch
):
    def finish(copier, *, keep, original=Copier.finish):
        ends.add(copier.end_lsn)
        original(copier, keep=keep)

    async def stay_in_phase(*_):
        await trio.sleep(0.1)

    ends = set()
    monkeypatch.setattr(Copier, "finish", finish)
    async with cluster(clock, lease_grace_ms=0) as nodes, nodes.library(timeout_s=30) as db:
        await nodes.topic(partitions=1)
        controller = (await nodes.raft_leader()).name
        leader, stale = (name for name in nodes.nodes if name != controller)
        await db.cluster.transfer(leader, topic="t", partition=0)
        await fill(db, "old")
        with monkeypatch.context() as patch:
            patch.setattr(Splits, "_step", stay_in_phase)
            await db.split_topic("t", 2, wait=False)
            await trio.sleep(1)
            nodes.hosts.isolate(stale, [controller, leader])
            await trio.sleep(3)
        await db.split_topic("t", 2)
        await db.cluster.transfer(leader, topic="t", partition=0)
        await fill(db, "new")
        nodes.hosts.heal()
        nodes.hosts.isolate(stale, [controller])
        await trio.sleep(5)
        assert nodes[stale].view.topics["t"].partitions == 1
        for more in ("newer", "newest"):  # The child's log outgrows the parent's former end.
            await fill(db, more)
            nodes.hosts.heal()
        await trio.sleep(10)
        await db.cluster.transfer(stale, topic="t", partition=1)
        found = await drain(db, mode="shared")
        assert len({event.message_id for event in found}) == len(found) == 4 * len(KEYS)
        assert max(ends) == nodes[stale].view.topics["t"].past_splits[0].lsns[0]
        assert not [name for name in folders(nodes[stale]) if "aside" in name]


@pytest.mark.long
@pytest.mark.parametrize(("torn", "step"), [soak(True, 1), (True, 7)], ids=["all", "sample"])
async def test_a_power_cut_at_any_disk_call_of_a_split_loses_nothing(clock, torn, step):
    async def split():
        with suppress(ChronosError):
            async with node.library() as db:
                await db.split_topic("t", 4, wait=False)
                # The copies are synced when they first catch up, so only later records are at risk.
                await trio.sleep(0.05)
                acked.extend(await fill(db, "meanwhile", at=node.now_ms + 600_000))
                await trio.sleep(2)

    for n in count(1, step):
        acked = []
        async with broker(clock, seed=n) as node:
            async with node.library() as db:
                await db.create_topic("t", 2)
                await fill(db, "done")
                await drain(db)
                await fill(db, "due")
                await fill(db, "later", at=node.now_ms + 600_000)
            node.disk.cut_power_at(n)
            reached = not await node.survives(split())
            await node.crash(Random(n) if torn else None)
            await node.start()
            async with node.library() as db:
                assert (await db.split_topic("t", 4)).phase == "done"
                found = sorted(one.message_id for one in await drain(db))
                assert found == sorted(f"due-{key}" for key in KEYS)
                assert len(KEYS) + len(acked) <= await db.count_pending("t") <= 2 * len(KEYS)
                assert all(result.duplicate for result in await fill(db, "done"))
        if not reached:
            break
    assert n > 40


@pytest.mark.long
async def test_a_power_cut_right_after_the_commit_spares_the_last_records(clock, monkeypatch):
    async def split():
        with suppress(ChronosError):
            async with node.library() as db:
                await db.split_topic("t", 2, wait=False)
                while True:  # Some of these follow the checkpoint of the copy, which syncs it.
                    acked.extend(await fill(db, len(acked), at=node.now_ms + 600_000))
                    await trio.sleep(0.05)

    acked = []
    async with broker(clock) as node:
        async with node.library() as db:
            await db.create_topic("t")
        monkeypatch.setattr(Copier, "finish", lambda *_, **__: node.disk.cut_power_at(1))
        assert not await node.survives(split())
        monkeypatch.undo()
        await node.crash()
        await node.start()
        async with node.library() as db:
            assert (await db.split_topic("t", 2)).phase == "done"
            assert await db.count_pending("t") >= len(acked) > len(KEYS)


async def test_an_http_batch_that_has_no_time_left_after_a_split_may_be_repeated(clock):
    async def split_at_the_last_moment():
        await trio.sleep(9.7)
        await db.split_topic("t", 2)

    async with broker(clock) as node, node.library() as db, trio.open_nursery() as nursery:
        await db.create_topic("t", max_pending=1)
        await db.publish("t", b"", after=3600)
        nursery.start_soon(split_at_the_last_moment)
        timer = {"payload": "x", "after": 3600}
        response = await Api(node).send("POST", "/topics/t/batch", json={"events": [timer]})
    assert response.status_code == 503
    assert "partition count" in response.text


@pytest.mark.long
async def test_a_leader_without_space_to_finish_a_split_gives_way(clock):
    def refuse_once(*_):
        monkeypatch.undo()
        refused.append(True)
        raise DiskFull("no space")

    refused = []
    async with cluster(clock) as nodes, nodes.library(timeout_s=30) as db:
        await trio.sleep(2)
        await db.create_topic("t")
        await fill(db, "old")
        before = sorted([one.message_id async for one in db.replay("t")])
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(leader, "append_synced", refuse_once)
            await db.split_topic("t", 2)
            after = sorted([one.message_id async for one in db.replay("t")])
        assert refused
        assert after == before
