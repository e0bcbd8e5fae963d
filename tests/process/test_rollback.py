"""An undetectable rollback on three real nodes, and its repair."""

import shutil
from pathlib import Path

import pytest
import trio

from chronosdb.client import Event, connect
from tests.process.cluster_nodes import Cluster
from tests.process.harness import TOPIC, chronos

EVENTS = [Event(payload=f"payload {n}".encode(), message_id=f"e-{n}") for n in range(1000)]


async def publish(cluster: Cluster, events: list[Event]) -> None:
    async with connect(cluster.servers, timeout=60) as db:
        await db.create_topic(TOPIC)
        for start in range(0, len(events), 10):
            await db.publish_many(TOPIC, events[start : start + 10])


async def stored(cluster: Cluster) -> list[tuple[str, bytes]]:
    async with connect(cluster.servers, timeout=60) as db:
        return [(one.message_id, one.payload) async for one in db.replay(TOPIC, by="offset")]


async def wait_for_check(cluster: Cluster, *, alert: bool) -> None:
    """Wait until `cluster status --check` asks for a republish, or passes."""
    with trio.fail_after(90):
        while True:
            done = await chronos("--server", cluster.servers, "cluster", "status", "--check")
            if (done.code != 0, "log republish" in done.out) == (alert, alert):
                return
            await trio.sleep(1)


def revert(data_dir: Path, snapshot: Path) -> None:
    """Act as a volume snapshot does: the bootstrap record, which never changes, keeps its inode."""
    for path in list(data_dir.rglob("*")):
        if path.is_file() and path.name != "charter":
            path.unlink()
    shutil.copytree(
        snapshot, data_dir, dirs_exist_ok=True, ignore=shutil.ignore_patterns("charter")
    )


@pytest.mark.soak
async def test_republishing_brings_back_what_a_rollback_has_lost(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, ("--http", "off"))
    async with cluster.running():
        await publish(cluster, EVENTS[:200])
        await wait_for_check(cluster, alert=False)
        [intact] = await cluster.leaders(TOPIC)
        hurt, away = (name for name in cluster.nodes if name != intact)
        cluster[hurt].pause()
        shutil.copytree(tmp_path / hurt, tmp_path / "snapshot")
        cluster[hurt].resume()
        await cluster.kill(away)
        await publish(cluster, EVENTS[200:])
        await cluster.kill(intact, hurt)
        revert(tmp_path / hurt, tmp_path / "snapshot")
        await cluster.start(hurt, away)
        assert len(await stored(cluster)) == 200, "the rollback was meant to go unnoticed"
        await cluster.start(intact)
        await wait_for_check(cluster, alert=True)
        assert "chronos log republish" in cluster[intact].process.log_text()
        await cluster.kill(intact)
        await cluster.start(intact)
        await wait_for_check(cluster, alert=True)
        for _ in range(2):
            done = await chronos(
                "--server", cluster.servers, "log", "republish", str(tmp_path / intact)
            )
            assert done.code == 0, done.err
        assert await stored(cluster) == [(one.message_id, one.payload) for one in EVENTS]
        await wait_for_check(cluster, alert=False)
