"""Scrubbing with real processes and files."""

import pytest

from chronosdb.client import connect
from chronosdb.node.commands.demo.ledger import Ledger
from tests.process.cluster_nodes import Cluster
from tests.process.harness import TOPIC, chronos, events, log_files, now_ms, publish
from tests.support.waiting import until


def overwrite(node, old, new):
    """Change bytes of the node's oldest segment in place."""
    with min(log_files(node)).open("r+b") as file:
        file.seek(file.read().index(old))
        file.write(new)


@pytest.mark.soak
async def test_corruption_of_every_replica_is_reported_and_one_good_replica_repairs_it(tmp_path):
    cluster = Cluster(
        tmp_path, ("--http", "off", "--scrub-interval", "1s", "--segment-bytes", "1MB")
    )
    async with cluster.running():
        async with connect(cluster.servers, timeout=30) as db:
            await db.create_topic(TOPIC)
            for n in range(20):
                await publish(db, Ledger(), events(500, now_ms() + 3_600_000, f"batch-{n}"))
        nodes = [one.process for one in cluster.nodes.values()]
        await until(lambda: all(len(log_files(node)) > 1 for node in nodes), 60)
        before = [min(log_files(node)).read_bytes() for node in nodes]
        for one in cluster.nodes.values():
            one.pause()  # Prevents a repair before every replica is corrupt.
            overwrite(one.process, b"batch-3 5 ", b"corrupted!")
        for one in cluster.nodes.values():
            one.resume()
        await until(lambda: all("no replica could repair" in node.log_text() for node in nodes), 60)
        check = await chronos("--server", cluster.servers, "cluster", "status", "--check")
        assert check.code == 7
        assert "corrupt_log" in check.out + check.err
        overwrite(nodes[0], b"corrupted!", b"batch-3 5 ")
        await until(lambda: [min(log_files(node)).read_bytes() for node in nodes] == before, 60)
