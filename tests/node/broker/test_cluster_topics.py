"""Creating, describing and deleting topics in a cluster."""

from typing import Any

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from chronosdb.node.replication.replica_manager import ReplicaManager
from chronosdb.raft import NO_LEADER, NodeState, TopicInfo
from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument, NotFound, NotLeader, Overloaded
from tests.support.in_cluster import Cluster, Node, cluster
from tests.support.raw_client import RawClient, event
from tests.support.waiting import until

NAMES = ["n1", "n2", "n3"]


async def describe(node: Node, topic: str = "t") -> m.TopicReply:
    client = await node.connect()
    reply: m.TopicReply = await client.call(m.DescribeTopic, topic)
    await client.close()
    return reply


def other_than(nodes: Cluster, *names: str) -> Node:
    return next(node for node in nodes.running if node.name not in names)


def folders(node: Node) -> list[str]:
    return sorted(node.disk.listdir("/data/partitions"))


async def until_folders(node: Node, expected: list[str]) -> None:
    await until(lambda: folders(node) == expected, 30, every_s=0.05)


async def publish(client: RawClient, info: TopicInfo, *ids: str) -> None:
    await client.publish(*map(event, ids), topic=info.name)


@pytest.mark.long
async def test_a_topic_gets_three_replicas_and_every_node_names_its_leaders(nodes) -> None:
    info = await nodes.topic(partitions=6)
    assert {frozenset(replicas) for replicas in info.replicas} == {frozenset(NAMES)}
    leaders = [f"{leader}:9000" for leader in info.leaders]
    replies = [await describe(node) for node in nodes.running]
    for reply in replies:
        assert reply.topic.leaders == leaders
        assert sorted(reply.nodes) == [f"{name}:9000" for name in NAMES]
        assert reply.topic.settings == {"replication": 3}
    assert len({reply.version for reply in replies}) == 1


@pytest.mark.long
async def test_a_topic_is_usable_as_soon_as_it_is_created(nodes) -> None:
    for number in range(5):
        name = f"t{number}"
        client = await nodes.any.connect()
        reply = await client.call(m.CreateTopic, name, 4, {})
        for partition, leader in enumerate(reply.topic.leaders):
            there = await nodes[leader.partition(":")[0]].connect()
            await there.publish(event("a"), topic=name, partition=partition)
            await there.close()
        await client.close()


@pytest.mark.long
async def test_a_node_that_does_not_lead_names_the_one_that_does(nodes) -> None:
    info = await nodes.topic(partitions=1)
    client = await other_than(nodes, info.leaders[0]).connect()
    with pytest.raises(NotLeader, match="is led by node") as caught:
        await publish(client, info, "a")
    assert caught.value.details == {"leader": f"{info.leaders[0]}:9000"}
    assert caught.value.retryable
    with pytest.raises(NotFound, match="there is no partition 1"):
        await client.publish(event("a"), partition=1)


@pytest.mark.long
async def test_impossible_replication_settings_are_rejected(nodes) -> None:
    client = await nodes.any.connect()
    with pytest.raises(InvalidArgument, match="replication is 4, but 3 nodes are alive"):
        await client.create_topic(replication=4)
    with pytest.raises(InvalidArgument, match="min_insync is 3, more than the number of replicas"):
        await client.create_topic(replication=2, min_insync=3)
    with pytest.raises(NotFound):
        await client.call(m.DescribeTopic, "t")


@pytest.mark.long
async def test_creating_an_identical_topic_succeeds_on_any_node(clock: MockClock) -> None:
    settings: list[dict[str, int]] = [{}, {"replication": 3}, {}]
    async with cluster(clock) as nodes:
        created = []
        for node, asked in zip(nodes.running, settings, strict=True):
            client = await node.connect()
            created.append(await client.create_topic("t", 2, **asked))
            await client.close()
        assert created == [True, False, False]


@pytest.mark.long
async def test_clients_are_notified_of_leader_changes_only_for_topics_they_use(nodes) -> None:
    info = await nodes.topic("t", partitions=1)
    await nodes.topic("quiet", partitions=1)
    [lost] = info.leaders
    listener, stranger = [await other_than(nodes, lost).connect() for _ in range(2)]
    await listener.call(m.DescribeTopic, "t")
    await stranger.call(m.DescribeTopic, "quiet")
    await nodes[lost].kill()
    after = await nodes.wait_for_leaders("t")
    for client in (listener, stranger):
        await client.call(m.ListTopics)  # Earlier notifications have arrived by now.
    assert "t" in listener.leader_changes
    assert set(listener.leader_changes) == {"t"}
    assert "t" not in stranger.leader_changes
    reply = await listener.call(m.DescribeTopic, "t")
    assert reply.topic.leaders == [f"{after.leaders[0]}:9000"]


@pytest.mark.long
async def test_a_deleted_topic_is_gone_from_every_disk(nodes) -> None:
    info = await nodes.topic(partitions=2)
    client = await nodes[info.leaders[0]].connect()
    await publish(client, info, "a", "b")
    assert all(folders(node) == ["1-0", "1-1"] for node in nodes.running)
    await client.call(m.DeleteTopic, "t")
    for node in nodes.running:
        await until_folders(node, [])
    with pytest.raises(NotFound):
        await client.call(m.DescribeTopic, "t")


@pytest.mark.long
async def test_a_restarted_node_removes_topics_deleted_while_it_was_down(nodes) -> None:
    info = await nodes.topic(partitions=1)
    away = other_than(nodes, *info.leaders)
    await away.kill()
    client = await nodes.any.connect()
    await client.call(m.DeleteTopic, "t")
    assert folders(away) == ["1-0"]
    await away.start()
    await until_folders(away, [])


@pytest.mark.long
async def test_lowering_replication_deletes_only_the_dropped_replicas(nodes) -> None:
    info = await nodes.topic(partitions=1)
    client = await nodes[info.leaders[0]].connect()
    await publish(client, info, "a", "b", "c")
    await client.call(m.SetReplication, "t", 1)
    with trio.fail_after(60):
        while len(nodes.any.view.topics["t"].replicas[0]) > 1:
            await nodes.any.mode.metadata.changed.wait()
    [keeper] = nodes.any.view.topics["t"].replicas[0]
    for node in nodes.running:
        await until_folders(node, ["1-0"] if node.name == keeper else [])
    await nodes.wait_for_leaders("t")
    reader = await nodes[keeper].connect()
    assert (await reader.get("b")).state in {"pending", "fired"}


@pytest.mark.long
async def test_acks_all_waits_for_every_in_sync_replica(clock: MockClock) -> None:
    async with cluster(clock, replica_lag_max_ms=60_000, lease_ms=30_000) as nodes:
        info = await nodes.topic(partitions=1)
        [leader] = info.leaders
        client = await nodes[leader].connect()
        nodes.hosts.isolate(other_than(nodes, leader).name, [leader])
        await client.post(_publish(client.number(), "quorum", acks=1))
        await client.reply(1)
        await client.post(_publish(client.number(), "all", acks=2))
        with pytest.raises(trio.TooSlowError), trio.fail_after(2):
            await client.reply(2)
        nodes.hosts.heal()
        await client.reply(2)


def _publish(request: int, message_id: str, *, acks: int) -> m.Publish:
    batch = memoryview(encode_batch([event(message_id)]))
    return m.Publish(request, "t", 0, batch, acks)


@pytest.mark.long
async def test_a_node_stays_fenced_until_its_replicas_are_open(
    nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An election candidate must be able to report its log position."""
    info = await nodes.topic(partitions=2)
    node = nodes[info.leaders[0]]
    await node.kill()
    opens = trio.Event()
    add = ReplicaManager.add

    async def add_later(*args: Any) -> None:
        await opens.wait()
        await add(*args)

    monkeypatch.setattr(ReplicaManager, "add", add_later)
    node.launch()
    await trio.sleep(10)
    seen = nodes.any.view
    assert seen.nodes[node.name].state is NodeState.FENCED
    assert not {node.name, NO_LEADER} & {*seen.topics["t"].leaders}
    opens.set()
    await node.settled()
    assert node.mode.may_lead()
    assert nodes.any.view.nodes[node.name].state is NodeState.ALIVE


async def create_unknown_to_followers(nodes: Cluster, name: str, late_s: float) -> list[Node]:
    """Begin to create a topic, and return the nodes that apply the metadata only later."""
    leader = await nodes.raft_leader()
    followers = [node for node in nodes.running if node is not leader]
    until_s = trio.current_time() + late_s
    for metadata in (node.mode.metadata for node in followers):

        def show_late(applied, metadata=metadata, show=metadata._show):
            show(applied if trio.current_time() >= until_s else metadata._applied)

        metadata._show = show_late
    await (await leader.connect()).post(m.CreateTopic(9000, name, 1, {}))
    await until(lambda: name in leader.view.topics, 1, every_s=0.001)
    return followers


@pytest.mark.long
@pytest.mark.parametrize(
    "request_",
    [
        m.DescribeTopic(1, "t"),
        m.Publish(1, "t", 0, encode_batch([event("e")])),
        m.Get(1, "t", 0, b"e"),
        m.CountPending(1, "t", 0, 0, 1, None),
        m.Subscribe(1, 1, "t", "g", "shared", "earliest", 1),
    ],
    ids=lambda one: type(one).__name__,
)
async def test_a_node_that_lags_does_not_deny_a_new_topic(nodes, request_) -> None:
    [follower, _] = await create_unknown_to_followers(nodes, "t", 0.3)
    client = await follower.connect()
    await client.post(replace(request_, request=9000))
    with pytest.raises(Overloaded, match="new topic"):
        await client.reply(9000)


@pytest.mark.long
async def test_a_missing_topic_is_denied_without_a_raft_entry(nodes) -> None:
    leader = await nodes.raft_leader()
    await trio.sleep(5)
    before = leader.mode.metadata.applied_index
    with pytest.raises(NotFound):
        await describe(other_than(nodes, leader.name))
    assert leader.mode.metadata.applied_index == before


async def follower_with_a_silent_leader(nodes: Cluster) -> RawClient:
    """Connect to a node that has applied everything, and then cut it off from the others."""
    follower = other_than(nodes, (await nodes.raft_leader()).name)
    client = await follower.connect()
    await trio.sleep(5)
    for node in nodes.running:
        if node is not follower:
            nodes.hosts.largest_bytes[follower.name, node.name] = 0
            nodes.hosts.largest_bytes[node.name, follower.name] = 0
    return client


@pytest.mark.long
async def test_a_mistyped_topic_is_denied_without_a_round_trip(nodes) -> None:
    client = await follower_with_a_silent_leader(nodes)
    with trio.fail_after(0.01), pytest.raises(NotFound):
        await client.call(m.DescribeTopic, "typo")
    nodes.hosts.heal()


@pytest.mark.long
async def test_a_node_without_a_raft_leader_denies_a_topic_at_once(nodes) -> None:
    client = await follower_with_a_silent_leader(nodes)
    await trio.sleep(3)
    with trio.fail_after(0.01), pytest.raises(NotFound):
        await client.get("e", topic="gone")
    nodes.hosts.heal()


@pytest.mark.long
@pytest.mark.parametrize("partitions", [1, 2, 3])  # This varies the new topic's leader.
async def test_dead_letters_can_be_listed_while_their_topic_is_created(nodes, partitions) -> None:
    await nodes.topic(partitions=partitions)
    async with nodes.library() as db:
        await nodes.any.mode.metadata.transfer(nodes.any.name)  # The client asks this node first.
        await create_unknown_to_followers(nodes, "t.dlq", 0.3)
        for _ in range(20):
            assert await db.dlq.inspect("t", "e") is None
            await trio.sleep(0.02)
