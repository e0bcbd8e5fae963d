"""I18 on whole in-process nodes: one node loses synced data while another has missed it."""

import errno

import pytest
import trio

from chronosdb.node.controller.topic_updates import update_topic
from chronosdb.node.integrity import quarantine
from chronosdb.node.integrity.republish import Republisher
from chronosdb.raft import DeleteTopic, MetadataFailedError, Move, PlanMoves
from chronosdb.wal import Log, LogOptions
from tests.node.integrity.support import PATIENT, kill, publish, roles, start, stored
from tests.support.data_loss import FileCopy, Snapshot, truncate_journal, truncate_logs
from tests.support.fixtures import fixture_of
from tests.support.in_cluster import cluster
from tests.support.partition_log import open_log
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("segment_kind")]

PARTITIONS = "/data/partitions"


def awaiting(node):
    return quarantine.awaiting_republish(node.disk, PARTITIONS)


async def republish(c, node, path):
    manifest = quarantine.read_manifest(node.disk, path)
    log = Log.open(node.disk, path, LogOptions(), log_id=None, writable=False)
    async with c.library() as db:
        return await Republisher(db, manifest.topic, log, manifest.from_lsn).run(lambda _: None)


async def roll_back_unnoticed(snapshot, intact, hurt, away):
    await trio.sleep(1.5)
    await kill(intact, hurt)
    snapshot.restore()
    await start(hurt, away)


def truncated(node):
    return lambda: truncate_logs(node.disk, 0.5)


def truncated_without_watermarks(node):
    return lambda: (truncate_logs(node.disk, 0.5), node.disk.unlink("/data/watermarks"))


def directory_restored(node):
    return FileCopy(node).restore


def logs_restored(node):
    return FileCopy(node, PARTITIONS).restore


c = fixture_of(cluster, **PATIENT)


@pytest.mark.parametrize(
    "loss", [truncated, truncated_without_watermarks, directory_restored, logs_restored]
)
async def test_the_cluster_waits_for_the_intact_replica(c, loss):
    intact, hurt, away = await roles(c)
    lose = loss(hurt)
    await kill(away)
    await publish(c, "a", "b", "c")
    await kill(intact, hurt)
    lose()
    await start(hurt, away)
    await kill(hurt)  # the suspicion survives a restart
    await start(hurt)
    await start(intact)
    assert await stored(c) == ["a", "b", "c", "old"]
    await kill(intact)  # it has caught up, and counts again
    assert await stored(c) == ["a", "b", "c", "old"]


async def test_a_snapshot_from_before_a_restart_is_detected(c):
    intact, hurt, away = await roles(c)
    snapshot = Snapshot(hurt)
    await kill(hurt)
    await start(hurt)
    await kill(away)
    await publish(c, "a")
    await roll_back_unnoticed(snapshot, intact, hurt, away)
    await start(intact)
    assert await stored(c) == ["a", "old"]


async def test_a_truncated_journal_costs_no_metadata(c):
    intact, hurt, away = await roles(c)
    await kill(away)
    await c.topic("new", 1, replication=2)
    await kill(intact, hurt)
    truncate_journal(hurt.disk, 0.5)
    await start(hurt, away)
    await start(intact)
    assert all("new" in node.view.topics for node in (intact, hurt, away))


async def test_a_power_cut_of_all_nodes_makes_none_suspect(c):
    nodes = await roles(c)
    await publish(c, "a")
    for node in nodes:
        await node.kill()
    await start(*nodes[1:])
    assert await stored(c) == ["a", "old"]


async def test_a_cluster_restored_as_a_whole_serves(c):
    nodes = await roles(c)
    await kill(*nodes)
    for node in nodes:
        FileCopy(node).restore()
    await start(*nodes)
    assert await stored(c) == ["old"]


async def test_an_undetectable_rollback_is_quarantined_and_republished(c):
    intact, hurt, away = await roles(c)
    due = intact.now_ms + 3_600_000
    async with c.library() as db:
        for name in ("old-cancelled", "old-moved"):
            await db.publish("t", b"", message_id=name, at=due)
        await trio.sleep(0.5)
        snapshot = Snapshot(hurt)
        await kill(away)
        for name in ("cancelled", "moved", "reused"):
            await db.publish("t", b"", message_id=name, at=due)
        await db.publish("t", b"p", message_id="kept", at=due, key=b"k", meta={"n": 1})
        for prefix in ("", "old-"):
            await db.cancel("t", f"{prefix}cancelled")
            await db.reschedule("t", f"{prefix}moved", at=due + 5)
    await roll_back_unnoticed(snapshot, intact, hurt, away)
    await publish(c, "reused")
    await start(intact)
    [path] = awaiting(intact)
    report = await republish(c, intact, path)
    assert report.published == 2
    assert report.changed == 2
    assert report.rejected == 1
    assert (await republish(c, intact, path)).published == 0
    async with c.library() as db:
        pending = {e.message_id: e async for e in db.pending("t")}
        assert "quarantined_records" in {p.kind for p in (await db.cluster.status()).problems}
        quarantine.mark_republished(intact.disk, path)
        await trio.sleep(6)
        assert not (await db.cluster.status()).problems
    assert {name: e.schedule_ts - due for name, e in pending.items()} == {
        "kept": 0,
        "moved": 5,
        "old-moved": 5,
    }
    assert pending["kept"].payload == b"p"
    assert pending["kept"].key == b"k"
    assert pending["kept"].meta == {"n": 1}


async def test_a_commit_that_the_replica_had_not_recorded_is_saved_for_a_week(c):
    intact, hurt, away = await roles(c)
    snapshot = Snapshot(hurt)
    await kill(away)
    await publish(c, "last")
    await intact.kill()
    await roll_back_unnoticed(snapshot, intact, hurt, away)
    await start(intact)
    quarantine.expire_tails(intact.disk, PARTITIONS, intact.now_ms)
    [name] = [name for name in intact.disk.listdir(PARTITIONS) if quarantine.TAIL in name]
    await republish(c, intact, f"{PARTITIONS}/{name}")
    assert await stored(c) == ["last", "old"]
    quarantine.expire_tails(intact.disk, PARTITIONS, intact.now_ms + quarantine.TAIL_LIFETIME_MS)
    assert name not in intact.disk.listdir(PARTITIONS)


@pytest.mark.parametrize("lost_elections", [1, 2, 4])
async def test_an_epoch_issued_twice_does_not_stop_the_partition(c, lost_elections):
    intact, hurt, away = nodes = await roles(c)
    snapshot = Snapshot(hurt)
    await kill(away)
    await trio.sleep(5)
    ids = [f"lost-{number}" for number in range(lost_elections)]
    for number, name in enumerate(ids):
        async with c.library() as db:
            await db.cluster.transfer((hurt, intact)[number % 2].name, topic="t")
        await publish(c, name)
    await roll_back_unnoticed(snapshot, intact, hurt, away)
    await publish(c, "new")
    await start(intact)
    for node in nodes:
        for path in awaiting(node):
            await republish(c, node, path)
    assert await stored(c) == [*ids, "new", "old"]
    await trio.sleep(1)
    logs = [open_log(n.disk) for n in nodes]
    assert len({log.raw(0, 1 << 20) for log in logs}) == 1


async def test_a_topic_that_the_metadata_lost_is_quarantined_under_its_name(c):
    intact, hurt, away = await roles(c)
    snapshot = Snapshot(hurt)
    await kill(away)
    await trio.sleep(5)
    await c.topic("lost", 1, replication=2)
    await publish(c, "a", topic="lost")
    await roll_back_unnoticed(snapshot, intact, hurt, away)
    await c.topic("same-id", 1, replication=2)
    await start(intact)
    [path] = [path for path, one in awaiting(intact).items() if one.topic == "lost"]
    await c.topic("lost", 1)
    await republish(c, intact, path)
    assert await stored(c, "lost") == ["a"]


async def test_a_running_node_stops_rather_than_mix_two_metadata_histories(c):
    intact, hurt, away = await roles(c)
    snapshot = Snapshot(hurt)
    await kill(away)
    await trio.sleep(5)
    await c.topic("lost", 1, replication=2)
    c.hosts.isolate(intact.name, [hurt.name, away.name])
    await kill(hurt)
    snapshot.restore()
    await start(hurt, away)
    c.hosts.heal()
    with trio.fail_after(30):
        error, *_ = await intact.failure()
    assert isinstance(error, MetadataFailedError)
    assert "rolled back" in str(error)
    await kill(intact)
    await start(intact)
    assert intact.view.topics == hurt.view.topics


async def reassign_away(c, node, via):
    """Remove the replica of topic t from a node that is down or isolated."""
    target = tuple(name for name in c.nodes if name != node.name)
    await update_topic(via.mode.metadata, "t", {"replication": 2})
    await via.mode.metadata.submit(PlanMoves((Move("t", 0, target),)))
    with trio.fail_after(30):
        while node.name in via.view.topics["t"].replicas[0]:
            await via.mode.metadata.changed.wait()


@pytest.mark.parametrize("case", ["metadata kept", "metadata lost", "no restart"])
async def test_a_reassigned_replica_quarantines_what_the_cluster_lost(c, case):
    intact, hurt, away = await roles(c)
    await hurt.mode.metadata.transfer(hurt.name)
    early = Snapshot(hurt)
    await kill(away)
    await trio.sleep(5)
    snapshot = early if case == "metadata lost" else Snapshot(hurt)
    await publish(c, "a")
    if case == "no restart":
        c.hosts.isolate(intact.name, [hurt.name, away.name])
        await kill(hurt)
        snapshot.restore()
        await start(hurt, away)
    else:
        await roll_back_unnoticed(snapshot, intact, hurt, away)
    await reassign_away(c, intact, hurt)
    c.hosts.heal()
    await (start() if case == "no restart" else start(intact))
    [(path, manifest)] = awaiting(intact).items()
    assert (manifest.from_lsn == 0) == (case == "metadata lost")
    await republish(c, intact, path)
    assert await stored(c) == ["a", "old"]


@pytest.mark.parametrize("lost_entries", [0, 50])
async def test_a_lost_topic_whose_id_was_reused_and_deleted_is_quarantined(c, lost_entries):
    intact, hurt, away = await roles(c)
    snapshot = Snapshot(hurt)
    await kill(away)
    await trio.sleep(5)
    await c.topic("lost", 1, replication=2)
    await publish(c, "a", topic="lost")
    for _ in range(lost_entries):  # the lost journal is shorter or longer than the new one
        await intact.mode.metadata.read()
    await roll_back_unnoticed(snapshot, intact, hurt, away)
    await c.topic("same-id", 1, replication=2)
    await hurt.mode.metadata.submit(DeleteTopic("same-id"))
    await start(intact)
    assert "lost" in {manifest.topic for manifest in awaiting(intact).values()}


@pytest.mark.parametrize("replicas_respond", [True, False])
async def test_routine_removals_during_downtime_raise_no_alert(autojump_clock, replicas_respond):
    async def unavailable(_peer, _body):
        return b""

    async with cluster(autojump_clock, **PATIENT) as c:
        leader, *others = await roles(c)
        await c.topic("deleted", 1)
        await kill(leader)
        await publish(c, "a")
        await others[0].mode.metadata.submit(DeleteTopic("deleted"))
        await reassign_away(c, leader, others[0])
        for node in [] if replicas_respond else others:
            node.mode._cluster.calls.serve("record", unavailable)
        await start(leader)
        kept = [name.rpartition("-")[0] for name in leader.disk.listdir(PARTITIONS)]
        assert kept == ([] if replicas_respond else ["1-0.tail"])


async def test_a_node_that_lost_only_its_fences_is_suspect(c, caplog):
    _, hurt, _ = await roles(c)
    await kill(hurt)
    [fences] = [path for path in hurt.disk.files() if path.endswith("/fences")]
    hurt.disk.unlink(fences)
    await start(hurt)
    assert "rolled back to an older state (its fences file was lost)" in caplog.text
    assert await stored(c) == ["old"]


async def test_a_reassigned_log_is_kept_until_there_is_space_to_set_it_aside(c, caplog):
    async def unavailable(_peer, _body):
        return b""

    def refuse(call, details):
        if call == "open" and str(details[0]).endswith(".tmp") and PARTITIONS in str(details[0]):
            raise OSError(errno.ENOSPC, "No space left on device")

    leader, *others = await roles(c)
    await kill(leader)
    await publish(c, "a")
    await reassign_away(c, leader, others[0])
    for node in others:
        node.mode._cluster.calls.serve("record", unavailable)
    leader.disk.overheard = refuse
    leader.launch()
    await until(lambda: "cannot preserve the log" in caplog.text)
    assert leader.disk.listdir(PARTITIONS) == ["1-0"]
    leader.disk.overheard = lambda *_: None
    await until(lambda: any(quarantine.TAIL in name for name in leader.disk.listdir(PARTITIONS)))
