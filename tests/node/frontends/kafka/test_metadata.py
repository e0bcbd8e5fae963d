"""Kafka clients find the brokers, topics and leaders."""

from dataclasses import asdict, replace

import pytest
import trio

from chronosdb.node.api.kafka.routes import RouteFinder, node_number
from chronosdb.node.configuration.config import Address
from chronosdb.node.frontends.kafka.schema import ErrorCode
from tests.support.kafka import RawKafka, kafka_broker


@pytest.mark.long
async def test_every_version_describes_topics_and_the_advertised_address(autojump_clock):
    advertised = Address("broker.test", 19092)
    async with kafka_broker(
        autojump_clock, kafka_advertise=advertised, kafka_auto_create=False
    ) as (_, _, raw):
        for version in range(13):
            names = [{"name": name} for name in ("t", "t", "unknown", "in valid")]
            reply = await raw.request("metadata", version, topics=names)
            [broker] = reply.brokers
            assert broker.host == "broker.test"
            assert broker.port == 19092
            assert [p.leader_id for p in reply.topics[0].partitions] == [broker.node_id]
            assert [topic.error_code for topic in reply.topics] == [
                ErrorCode.none,
                ErrorCode.unknown_topic_or_partition,
                ErrorCode.invalid_topic_exception,
            ]


async def test_a_topic_is_created_on_first_use_if_the_request_allows_it(autojump_clock):
    async with kafka_broker(autojump_clock, kafka_partitions=3) as (_, db, raw):
        topics = [{"name": name} for name in ("new", "in valid", "__consumer_offsets")]
        for allow, count in ((False, 0), (True, 3)):
            reply = await raw.request(
                "metadata", 12, topics=topics, allow_auto_topic_creation=allow
            )
            assert [len(topic.partitions) for topic in reply.topics] == [count, 0, 0]
        assert (await db.create_topic("new", 3)).settings == {"retention_ignores_offsets": 1}


@pytest.mark.long
async def test_a_dead_letter_topic_is_as_durable_as_its_source_on_first_use(nodes):
    raw = await RawKafka.connect(nodes.any)
    source = {"name": "s", "num_partitions": 1, "replication_factor": 2}
    await raw.request("create_topics", 7, topics=[source])
    [letters] = (await raw.request("metadata", 12, topics=[{"name": "s.dlq"}])).topics
    assert len(letters.partitions[0].replica_nodes) == 2


@pytest.mark.long
async def test_nodes_agree_on_a_topic_that_they_create_at_once(nodes):
    raws = [await RawKafka.connect(node) for node in nodes.running]
    sent = [await raw.send("metadata", 10, topics=[{"name": "new"}]) for raw in raws]
    topics = [(await raw.receive(*one)).topics[0] for raw, one in zip(raws, sent, strict=True)]
    assert len({topic.topic_id for topic in topics}) == 1
    assert [len(topic.partitions[0].replica_nodes) for topic in topics] == [3, 3, 3]


async def test_pages_list_every_partition_once(autojump_clock):
    async with kafka_broker(autojump_clock, partitions=3) as (_, db, raw):
        await db.create_topic("a", 2)
        for limit in (1, 2, 3, 9):
            found = []
            fields = {"response_partition_limit": limit}
            while True:
                reply = await raw.request("describe_topic_partitions", 0, **fields)
                found += [
                    f"{t.name}{p.partition_index}" for t in reply.topics for p in t.partitions
                ]
                if reply.next_cursor is None:
                    break
                fields["cursor"] = asdict(reply.next_cursor)
            assert found == ["a0", "a1", "t0", "t1", "t2"]


async def test_a_planned_move_is_listed_as_a_reassignment(autojump_clock, monkeypatch):
    async with kafka_broker(autojump_clock, partitions=2) as (_, _, raw):
        assert (await raw.request("list_partition_reassignments", 0, topics=None)).topics == ()
        find = RouteFinder.find

        async def moving(finder, names):
            routes = await find(finder, names)
            return replace(routes, topics=[replace(routes.topics[0], targets=((), ("new",)))])

        monkeypatch.setattr(RouteFinder, "find", moving)
        reply = await raw.request("list_partition_reassignments", 0, topics=None)
        [move] = reply.topics[0].partitions
        assert move.partition_index == 1
        assert move.adding_replicas == (node_number("new"),)
        assert move.replicas == move.adding_replicas + move.removing_replicas


async def test_a_topic_id_does_not_outlive_its_topic(db, raw):
    [topic] = (await raw.request("metadata", 12, topics=None)).topics
    by_id = [{"topic_id": topic.topic_id}]
    assert (await raw.request("metadata", 12, topics=by_id)).topics == (topic,)
    await db.delete_topic("t")
    await db.create_topic("t")
    [gone] = (await raw.request("metadata", 12, topics=by_id)).topics
    assert gone.error_code == ErrorCode.unknown_topic_id


@pytest.mark.long
async def test_leaders_epochs_and_addresses_follow_a_failover_and_a_restart(nodes):
    raw = await RawKafka.connect(nodes["n1"])

    async def ports():
        info = await nodes.wait_for_leaders()
        reply = await raw.request("metadata", 12, topics=None)
        hosts = {broker.node_id: broker.host for broker in reply.brokers}
        partitions = reply.topics[0].partitions
        assert tuple(hosts[p.leader_id] for p in partitions) == info.leaders
        assert tuple(p.leader_epoch for p in partitions) == info.epochs
        return {broker.host: broker.port for broker in reply.brokers}

    assert await ports() == {"n1": 9092, "n2": 9092, "n3": 9092}
    await nodes["n2"].kill()
    assert await ports() == {"n1": 9092, "n3": 9092}
    nodes["n2"].settings["kafka_listen"] = Address("n2", 9093)
    await nodes["n2"].start()
    await trio.sleep(3)
    assert await ports() == {"n1": 9092, "n2": 9093, "n3": 9092}
