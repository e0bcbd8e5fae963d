"""A real three-node cluster stays available and recovers when one disk is corrupt or full."""

from pathlib import Path

import pytest
import trio

from chronosdb.client import Event, connect
from chronosdb.node.commands.demo.ledger import Ledger
from tests.process.cluster_nodes import Cluster
from tests.process.harness import (
    TOPIC,
    consume_all,
    empty_journal,
    events,
    log_files,
    now_ms,
    publish,
)
from tests.process.small_disk import MIB, small_disk
from tests.support.waiting import until


@pytest.mark.soak
async def test_corrupt_records_are_repaired_from_other_replicas(tmp_path: Path) -> None:
    """A former leader with a corrupt log restarts, and every event is delivered once."""
    cluster = Cluster(tmp_path, ("--http", "off"))
    tally = Ledger()
    async with cluster.running():
        async with connect(cluster.servers, timeout=30) as db:
            await db.create_topic(TOPIC)
            for n in range(12):
                await publish(db, tally, events(10, now_ms(), f"batch-{n}"))
        [leader] = await cluster.leaders(TOPIC)
        await cluster.kill(leader)
        node = cluster[leader].process
        empty_journal(node)
        [segment] = log_files(node)
        content = bytearray(segment.read_bytes())
        for n in (3, 4):
            content[content.index(f"batch-{n} 5".encode())] ^= 1
        segment.write_bytes(content)
        await cluster.start(leader)

        async def mended() -> bool:
            return node.log_text().count("repaired the corrupt record") == 2

        await until(mended, 60)
        async with connect(cluster.servers, timeout=30) as db:
            await publish(db, tally, events(10, now_ms(), "after"))
            await consume_all(db, tally, timeout_s=60)
        await until(lambda: cluster.level(TOPIC), 60)
        assert tally.altered == 0
        assert tally.early == 0
        assert tally.after_ack == 0


@pytest.mark.soak
async def test_a_node_with_a_full_disk_gives_up_leadership(tmp_path: Path) -> None:
    """Publishing continues, and the node rejoins the ISR without a restart once it has space."""
    with small_disk(tmp_path / "n2", 24 * MIB) as disk:
        ballast = disk / "ballast"
        ballast.write_bytes(bytes(12 * MIB))
        cluster = Cluster(
            tmp_path, ("--http", "off", "--disk-reserve", "4MiB", "--replica-lag-max", "1s")
        )
        tally = Ledger()
        async with cluster.running():
            node = cluster["n2"].process
            async with connect(cluster.servers, timeout=60) as db:
                await db.create_topic(TOPIC)
                await cluster.command("transfer", "n2", "--topic", TOPIC, "--partition", "0")
                n = 0
                with trio.fail_after(90):
                    while "the disk is full" not in node.log_text():
                        n += 1
                        await publish(db, tally, _large(f"batch-{n}"))
                    while await cluster.leaders(TOPIC) in (["n2"], [""]):  # noqa: ASYNC110
                        await trio.sleep(0.2)
                for m in range(n, n + 3):
                    await publish(db, tally, _large(f"more-{m}"))
                assert node.running
                ballast.unlink()

                async def may_lead() -> bool:
                    return "this node may lead" in node.log_text()

                await until(may_lead, 60)
                await until(lambda: cluster.level(TOPIC), 60)
                await consume_all(db, tally, timeout_s=60)
        assert tally.altered == 0
        assert tally.early == 0
        assert tally.after_ack == 0
        assert len(tally.published) == len(tally.expected)


def _large(prefix: str) -> list[Event]:
    """Return a batch of about 100 KiB."""
    return [Event(payload=bytes(10_000), message_id=f"{prefix}-{n}") for n in range(10)]
