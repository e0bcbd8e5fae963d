"""A leader that cannot reach its quorum gives way to a replica that can (I22), and no other (I42)."""

import pytest
import trio

from tests.node.health.support import problems
from tests.support.http_api import Api
from tests.support.in_cluster import cluster
from tests.support.waiting import until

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


@pytest.mark.parametrize(("fault", "elections"), [("refused", 0), ("silent", 1)])
async def test_a_return_to_a_node_that_the_controller_cannot_reach_is_not_repeated(
    nodes, fault, elections
):
    [first] = (await nodes.topic(partitions=1)).leaders
    await nodes[first].kill()
    [leader] = (await nodes.wait_for_leaders()).leaders
    [controller] = set(others_than(nodes, first)) - {leader}
    await nodes[leader].mode.metadata.transfer(controller)
    await nodes[first].start()
    active = nodes[controller].mode.controller
    # The fault begins just before the return is due.
    settled_s = active._options.settled_ms / 1000
    await until(lambda: active.settled_s(first) > settled_s - 0.2, 30)
    [epoch] = nodes[controller].view.topics["t"].epochs
    if fault == "refused":
        nodes.hosts.reject(controller, first)
    else:
        nodes.hosts.cut(controller, first)
    await trio.sleep(4)
    assert nodes[controller].view.topics["t"].epochs[0] - epoch <= elections
    nodes.hosts.heal()
    await until(lambda: nodes[controller].view.topics["t"].leaders == (first,), 30)


async def test_a_failed_return_does_not_keep_a_leader_that_cannot_commit(nodes, db):
    [first] = (await nodes.topic(partitions=1)).leaders
    await nodes[first].kill()
    [leader] = (await nodes.wait_for_leaders()).leaders
    [controller] = set(others_than(nodes, first)) - {leader}
    await nodes[leader].mode.metadata.transfer(controller)
    await nodes[first].start()
    active = nodes[controller].mode.controller
    # The return is due just before the broken path is reported, and fails because of it.
    settled_s = active._options.settled_ms / 1000
    await until(lambda: active.settled_s(first) > settled_s - 3.5, 30)
    nodes.hosts.lose_large_packets(leader, others_than(nodes, leader), PACKET_BYTES)
    with trio.fail_after(4.75):
        await db.publish("t", LARGE)
    nodes.hosts.heal()


async def test_a_forwarded_publish_does_not_time_out_while_its_bytes_flow(nodes):
    topic = await nodes.topic(partitions=1)
    entry = nodes[topic.replicas[0][1]]
    nodes.hosts.bytes_per_s = 400_000
    await Api(entry).post("/topics/t/events", payload="x" * 1_600_000)
    assert entry.view.topics["t"].epochs == topic.epochs
