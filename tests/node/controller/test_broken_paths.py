"""A leader that cannot reach its quorum gives way to a replica that can (I22), and no other (I42)."""

import pytest
import trio

from tests.node.health.support import problems
from tests.support.http_api import Api
from tests.support.in_cluster import cluster

pytestmark = pytest.mark.long

PACKET_BYTES = 1400
LARGE = bytes(8000)


@pytest.fixture
async def db(nodes):
    async with nodes.library() as client:
        yield client


def others_than(nodes, name):
    return [node.name for node in nodes.running if node.name != name]


@pytest.mark.parametrize("is_controller", [True, False])
async def test_a_leader_stays_away_while_its_large_packets_are_lost(nodes, db, is_controller):
    [first] = (await nodes.topic(partitions=1)).leaders
    others = others_than(nodes, first)
    well = nodes[others[0]]
    await well.mode.metadata.transfer(first if is_controller else well.name)
    nodes.hosts.lose_large_packets(first, others, PACKET_BYTES)
    with trio.fail_after(5):
        await db.publish("t", LARGE)
    epochs = well.view.topics["t"].epochs
    await trio.sleep(30)
    assert well.view.topics["t"].epochs == epochs
    assert well.mode.metadata.leader != first
    nodes.hosts.heal()
    await trio.sleep(15)
    assert well.view.topics["t"].leaders == (first,)


async def test_the_status_and_the_log_name_the_broken_path(nodes, db, caplog):
    [first] = (await nodes.topic(partitions=1)).leaders
    others = others_than(nodes, first)
    nodes.hosts.lose_large_packets(first, others, PACKET_BYTES)
    await db.publish("t", LARGE)
    assert "are lost between node" in (await problems(nodes[others[0]]))["path_broken"].message
    assert "the connection for large messages is silent" in caplog.text
    assert f"large packets do not reach peer {others[0]}" in caplog.text
    nodes.hosts.heal()
    await trio.sleep(15)
    assert not await problems(nodes.any)


async def test_no_leader_changes_if_no_replica_could_do_better(nodes, db):
    topic = await nodes.topic(partitions=3)
    for node in nodes.running:
        nodes.hosts.lose_large_packets(node.name, others_than(nodes, node.name), PACKET_BYTES)
    with trio.move_on_after(9):
        async with trio.open_nursery() as nursery:
            for key in "abcdefgh":
                nursery.start_soon(lambda key=key: db.publish("t", LARGE, key=key))
    assert nodes.any.view.topics["t"].epochs == topic.epochs
    nodes.hosts.heal()


async def test_a_leader_that_reaches_only_the_controller_gives_way(clock):
    async with cluster(clock, "n1", "n2", "n3", "n4", "n5") as nodes, nodes.library() as db:
        first, *followers = (await nodes.topic(partitions=1)).replicas[0]
        outsider = next(name for name in others_than(nodes, first) if name not in followers)
        await trio.sleep(10)  # All five become voters.
        await nodes.any.mode.metadata.transfer(outsider)
        nodes.hosts.isolate(first, followers)
        with trio.fail_after(6):
            await db.publish("t", b"small")
        nodes.hosts.heal()


async def test_a_forwarded_publish_does_not_time_out_while_its_bytes_flow(nodes):
    topic = await nodes.topic(partitions=1)
    entry = nodes[topic.replicas[0][1]]
    nodes.hosts.bytes_per_s = 400_000
    await Api(entry).post("/topics/t/events", payload="x" * 1_600_000)
    assert entry.view.topics["t"].epochs == topic.epochs
