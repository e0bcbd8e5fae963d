"""Request routing during node failures and leader changes."""

import anyio
import pytest

from chronosdb.client import (
    ChronosError,
    Client,
    ConnectionLost,
    Event,
    NotFound,
    NotLeader,
    Overloaded,
    Timeout,
)
from chronosdb.client.network.connection import CLUSTER_DEAD_S
from chronosdb.client.network.node_connection import IDLE_S
from chronosdb.client.publishing import columns, publisher
from chronosdb.wire import messages as m
from tests.client.fake_cluster import (
    FakeCluster,
    client_of,
    cluster_and_client,
    on_fake_cluster,
    running_cluster,
)
from tests.client.fake_node import Peer, fails_with, stays_silent, welcome
from tests.client.virtual_time import both_backends

#: Keys of partitions 0 and 1 of three.
KEY_0 = b"c"
KEY_1 = b"g"


def events(count: int) -> list[Event]:
    return [Event(payload=b"x", message_id=f"id-{i}") for i in range(count)]


def published(cluster: FakeCluster) -> dict[str, set[int]]:
    """Return the partitions for which each node received a publish."""
    return {
        name: {message.partition for message in node.got(m.Publish)}
        for name, node in cluster.nodes.items()
    }


@both_backends
async def test_publishes_go_to_the_partition_leaders() -> None:
    async with cluster_and_client(partitions=6) as (cluster, db):
        results = await db.publish_many("orders", events(60))
        assert [r.message_id for r in results] == [f"id-{i}" for i in range(60)]
        assert published(cluster) == {"n1": {0, 3}, "n2": {1, 4}, "n3": {2, 5}}


@both_backends
async def test_there_is_one_connection_to_each_node() -> None:
    """The default connection is reused for the address that its node advertises."""
    async with cluster_and_client(partitions=6, addresses="n1") as (cluster, db):
        await db.publish_many("orders", events(60))
        await db.publish_many("orders", events(60))
        assert [len(node.dialled) for node in cluster.nodes.values()] == [1, 1, 1]


@on_fake_cluster
async def test_frames_to_several_leaders_do_not_wait_for_each_other(cluster, db) -> None:
    waiting: list[tuple[Peer, m.Message]] = []

    def hold(peer: Peer, message: m.Message) -> None:
        waiting.append((peer, message))
        if len(waiting) == 3:
            for one, held in waiting:
                one.node._answer(one, held)

    for node in cluster.nodes.values():
        node.script(m.Publish, hold)
    assert len(await db.publish_many("orders", events(30))) == 30


@on_fake_cluster
async def test_get_goes_to_the_partition_leader(cluster, db) -> None:
    results = await db.publish_many("orders", events(9))
    for result in results:
        assert await db.get("orders", result.message_id) is not None
    for node in cluster.nodes.values():
        assert all(node.leads("orders", ask.partition) for ask in node.got(m.Get))


@on_fake_cluster
async def test_leader_hint_is_followed_without_backoff(cluster, db) -> None:
    cluster.lead("orders", 0, "n3", tell=False)
    began_s = anyio.current_time()
    for _ in range(3):
        await db.publish("orders", b"", key=KEY_1)
        await db.publish("orders", b"", key=KEY_0)
        await anyio.sleep(0.2)
    assert anyio.current_time() - began_s == pytest.approx(0.6)
    assert len(cluster["n1"].got(m.Publish)) == 1, (
        "the new leader should be cached after one attempt"
    )


@on_fake_cluster
async def test_leader_change_notice_triggers_a_refresh(cluster, db) -> None:
    cluster.lead("orders", 0, "n3")
    await anyio.sleep(0.01)
    await db.publish("orders", b"", key=KEY_0)
    assert published(cluster) == {"n1": set(), "n2": set(), "n3": {0}}
    assert len(cluster["n1"].got(m.DescribeTopic)) == 1


@on_fake_cluster
async def test_refresh_asks_the_notifying_node(cluster, db) -> None:
    """Another node may have stale metadata, which the client must ignore."""
    await db.publish_many("orders", events(30))
    one = cluster["n1"]
    one.view = (cluster.version, cluster.leaders)
    cluster.lead("orders", 0, "n3")
    await anyio.sleep(0.2)
    assert sum(len(node.got(m.DescribeTopic)) for node in cluster.nodes.values()) <= 3
    cluster["n1"].received.clear()
    assert (await db.topic("orders")).leaders[0] == "n1:9000", "out of date"
    await db.publish("orders", b"", key=KEY_0)
    assert one.got(m.DescribeTopic)
    assert not one.got(m.Publish)


@both_backends
async def test_publish_resumes_as_soon_as_a_new_leader_is_elected() -> None:
    """The leader dies during a large publish; every event is still stored once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(columns, "FRAME_EVENTS", 50)
        patch.setattr(publisher, "SMALL_BATCH_BYTES", 0)
        patch.setattr(publisher, "IN_FLIGHT_BYTES", 10_000)
        async with (
            cluster_and_client(partitions=4) as (cluster, db),
            anyio.create_task_group() as tasks,
        ):

            async def kill() -> None:
                while len(cluster["n2"].got(m.Publish)) < 3:
                    await anyio.lowlevel.checkpoint()
                cluster.kill("n2")
                await anyio.sleep(2)
                cluster.fail_over("n2", "n3")

            tasks.start_soon(kill)
            began_s = anyio.current_time()
            results = await db.publish_many("orders", events(3_000))
            assert len({(r.partition, r.offset) for r in results}) == 3_000
            assert [r.message_id for r in results] == [f"id-{i}" for i in range(3_000)]
            assert 2 <= anyio.current_time() - began_s < 2.1


async def publish_during_failover(cluster, db, old, key, *, after_s) -> float:
    """Publish while n3 takes over from `old` unannounced, and return the seconds that it takes."""

    async def fail_over() -> None:
        await anyio.sleep(after_s)
        cluster.fail_over(old, "n3", tell=False)

    began_s = anyio.current_time()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(fail_over)
        await db.publish("orders", b"", key=key)
    return anyio.current_time() - began_s


@on_fake_cluster
async def test_unannounced_new_leader_is_found(cluster, db) -> None:
    cluster.kill("n2")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(db.publish, "orders", b"")
        assert await publish_during_failover(cluster, db, "n2", KEY_1, after_s=1.5) < 1.5 + 0.3


@on_fake_cluster
async def test_missing_leader_is_reported_at_the_deadline(cluster, db) -> None:
    cluster.lead("orders", 0, "")
    with pytest.raises(Overloaded, match="has no leader"):
        await db.publish("orders", b"", key=KEY_0)
    asked = len(cluster["n1"].got(m.Publish)) + len(cluster["n1"].got(m.DescribeTopic))
    assert 40 < asked < 120, "expected frequent polling without a busy loop"


@both_backends
async def test_overloaded_new_leader_does_not_mask_an_unknown_outcome() -> None:
    async with cluster_and_client() as (cluster, db), anyio.create_task_group() as tasks:
        await db.publish("orders", b"", key=KEY_1)
        cluster["n2"].silent = True
        cluster["n3"].script(m.Publish, *[fails_with(Overloaded("full"))] * 1000)

        async def publish() -> None:
            with pytest.raises((ConnectionLost, NotLeader, Timeout)):
                await db.publish("orders", b"", key=KEY_1)

        tasks.start_soon(publish)
        await anyio.sleep(0.5)
        cluster.fail_over("n2", "n3")


@on_fake_cluster
async def test_redirect_loop_ends_at_the_deadline(cluster, db) -> None:
    for one, other in (("n1", "n2:9000"), ("n2", "n1:9000")):
        refusal = NotLeader("no", details={"leader": other})
        cluster[one].script(m.Publish, *[fails_with(refusal)] * 1000)
    with pytest.raises(NotLeader):
        await db.publish("orders", b"", key=KEY_0)
    assert cluster.total(m.Publish) < 150


@on_fake_cluster
async def test_client_leaves_an_unresponsive_former_leader(cluster, db) -> None:
    """Failover happens well before the connection times out."""
    await db.publish_many("orders", events(30))
    cluster["n2"].silent = True
    assert await publish_during_failover(cluster, db, "n2", KEY_1, after_s=1.2) < 2.5


@on_fake_cluster
async def test_client_leaves_a_partitioned_leader(cluster, db) -> None:
    """The old leader ignores publishes, still claims to lead, and is the most active node."""
    await db.publish_many("orders", events(30))
    cluster["n2"].view = cluster.version, cluster.leaders
    cluster["n2"].script(m.Publish, *[stays_silent] * 10)

    async def keep_sending() -> None:
        while True:
            for peer in cluster["n2"].peers:
                peer.send(m.LeadersChanged("others"))
            await anyio.sleep(0.01)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(keep_sending)
        assert await publish_during_failover(cluster, db, "n2", KEY_1, after_s=1.2) < 2.5
        tasks.cancel_scope.cancel()


@both_backends
async def test_client_fails_over_to_a_node_it_never_connected_to() -> None:
    async with cluster_and_client(partitions=1) as (cluster, db):
        await db.publish("orders", b"")
        cluster["n1"].silent = True
        assert await publish_during_failover(cluster, db, "n1", None, after_s=1.5) < 3


@on_fake_cluster
async def test_refresh_works_when_the_default_node_is_unresponsive(cluster, db) -> None:
    await db.publish_many("orders", events(30))
    cluster["n1"].silent = True
    assert await publish_during_failover(cluster, db, "n1", KEY_0, after_s=1.2) < 5


@on_fake_cluster
async def test_unresponsive_node_is_replaced_within_the_default_timeout(cluster, db) -> None:
    cluster["n1"].silent = True
    began_s = anyio.current_time()
    await db.topics()
    assert anyio.current_time() - began_s < CLUSTER_DEAD_S + 6
    assert cluster["n2"].got(m.ListTopics) or cluster["n3"].got(m.ListTopics)


@both_backends
async def test_client_survives_the_loss_of_all_configured_nodes() -> None:
    """The client discovers the other nodes from topic descriptions."""
    async with cluster_and_client(addresses="n1") as (cluster, db):
        cluster.kill("n1")
        cluster.fail_over("n1", "n2")
        assert (await db.publish("orders", b"", key=KEY_0)).partition == 0
        assert [topic.name for topic in await db.topics()] == ["orders"]


@both_backends
async def test_added_nodes_are_discovered() -> None:
    async with cluster_and_client(addresses="n1") as (cluster, db):
        cluster.add("n4")
        cluster.lead("orders", 0, "n4")
        await anyio.sleep(1)
        for name in ("n1", "n2", "n3"):
            cluster.kill(name)
            cluster.fail_over(name, "n4")
        await db.publish_many("orders", events(30))
        assert published(cluster)["n4"] == {0, 1, 2}


@both_backends
async def test_dead_configured_address_is_skipped() -> None:
    async with running_cluster() as cluster:
        cluster.kill("n1")
        async with client_of(cluster, "n1,n2") as db:
            await db.create_topic("orders", 3)
            cluster.fail_over("n1", "n2")
            await db.publish_many("orders", events(30))


@on_fake_cluster
async def test_not_found_from_a_lagging_leader_is_retried(cluster, db) -> None:
    refusal = fails_with(NotFound("no topic orders"))
    cluster["n2"].script(m.Publish, *[refusal] * 3)
    assert (await db.publish("orders", b"", key=KEY_1)).offset == 0


@on_fake_cluster
async def test_not_found_from_a_hinted_leader_is_retried(cluster, db) -> None:
    moved = NotLeader("no", details={"leader": "n3:9000"})
    cluster["n2"].script(m.Publish, fails_with(moved))
    cluster["n3"].script(m.Publish, fails_with(NotFound("no topic orders")))
    assert (await db.publish("orders", b"", key=KEY_1)).offset == 0


@both_backends
async def test_new_topic_is_found_when_the_default_node_lags() -> None:
    async with cluster_and_client() as (cluster, db), client_of(cluster, "n2") as other:
        await other.create_topic("new")
        refusal = fails_with(NotFound("no topic new"))
        cluster.lead("new", 0, "n2")
        cluster["n1"].script(m.DescribeTopic, *[refusal] * 100)
        assert (await db.publish("new", b"")).offset == 0
        assert (await db.topic("new")).name == "new"


@both_backends
async def test_two_connections_to_one_node_count_as_one_not_found() -> None:
    """The default connection fails over to a node that already has a connection."""
    async with cluster_and_client() as (cluster, other), client_of(cluster, "n2,n1") as db:
        await db.publish("orders", b"", key=KEY_0)
        cluster.kill("n2")
        await anyio.sleep(5)
        cluster["n2"].down = False
        assert len(cluster["n1"].peers) == 3
        await other.create_topic("new")
        cluster.lead("new", 0, "n2")
        cluster["n1"].script(m.DescribeTopic, *[fails_with(NotFound("no topic new"))] * 100)
        assert (await db.publish("new", b"")).offset == 0


@on_fake_cluster
async def test_a_topic_that_no_node_has_is_not_found(cluster, db) -> None:
    cluster.topics.clear()
    with pytest.raises(NotFound):
        await db.publish("orders", b"", key=KEY_1)


@on_fake_cluster
async def test_idle_connection_is_closed(cluster, db) -> None:
    await db.publish_many("orders", events(30))
    await anyio.sleep(2 * IDLE_S)
    assert [len(node.peers) for node in cluster.nodes.values()] == [1, 0, 0]
    await db.publish_many("orders", events(30))
    assert [len(node.dialled) for node in cluster.nodes.values()] == [1, 2, 2]


@on_fake_cluster
async def test_node_of_another_cluster_is_rejected(cluster, db) -> None:
    def stranger(peer: Peer, _hello: m.Message) -> None:
        peer.send(welcome(cluster_id="other", node_id="n2", address="n2:9000"))

    cluster["n2"].script(m.Hello, *[stranger] * 1000)
    with pytest.raises(Exception, match="belongs to another cluster"):
        await db.publish("orders", b"", key=KEY_1)
    assert not cluster["n2"].got(m.Publish)


@both_backends
async def test_closing_notifies_every_node() -> None:
    async with running_cluster() as cluster:
        async with client_of(cluster) as db:
            await db.create_topic("orders", 3)
            await db.publish_many("orders", events(30))
        await anyio.wait_all_tasks_blocked()
        for node in cluster.nodes.values():
            assert isinstance(node.received[-1], m.Closing)
            assert not node.peers


@on_fake_cluster
async def test_a_publish_that_is_never_answered_ends_with_the_deadline(cluster, db) -> None:
    await db.publish_many("orders", events(30))
    cluster["n2"].script(m.Publish, *[stays_silent] * 9)
    with pytest.raises(Timeout):
        await db.publish("orders", b"", key=KEY_1)


@both_backends
async def test_closing_fails_requests_that_wait_for_a_leader() -> None:
    async with running_cluster() as cluster:
        outcomes: list[str] = []

        async def publish(db: Client) -> None:
            try:
                await db.publish("orders", b"", key=KEY_1)
            except ChronosError as error:
                outcomes.append(error.message)

        async with anyio.create_task_group() as tasks:
            async with client_of(cluster) as db:
                await db.create_topic("orders", 3)
                cluster.lead("orders", 1, "")
                for _ in range(3):
                    tasks.start_soon(publish, db)
                    await anyio.sleep(0.13)
            began_s = anyio.current_time()
        assert len(outcomes) == 3
        assert anyio.current_time() - began_s <= 10
