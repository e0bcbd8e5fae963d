"""The admin APIs for topics, configs and groups."""

from chronosdb.node.frontends.kafka.schema import ErrorCode
from tests.support.kafka import RawKafka, kafka_broker, kafka_cluster
from tests.support.kafka_member import Member, assignment, coordinator, stable_pair


async def create(raw, configs=None, *, dry_run=False, **fields):
    topic = {"name": "new", "num_partitions": -1, "replication_factor": -1} | fields
    topic["configs"] = [{"name": name, "value": value} for name, value in (configs or {}).items()]
    return (await raw.request("create_topics", 7, topics=[topic], validate_only=dry_run)).topics[0]


async def configs_of(raw, name):
    resource = {"resource_type": 2, "resource_name": name, "configuration_keys": None}
    [result] = (await raw.request("describe_configs", 4, resources=[resource])).results
    return result.error_code or {config.name: config.value for config in result.configs}


async def test_configs_become_topic_settings(clock):
    async with kafka_broker(clock) as (_, db, raw):
        given = {"retention.ms": "60000", "retention.bytes": "-1", "chronos.max.pending": "9"}
        assert not (await create(raw, given | {"segment.ms": "1"})).error_code
        assert (await db.topic("new")).settings == {
            "retention_ms": 60_000,
            "dedup_window_ms": 60_000,
            "retention_bytes": 0,
            "max_pending": 9,
        }
        assert (await configs_of(raw, "new")).items() >= given.items()


async def test_described_configs_show_node_defaults_and_can_create_a_copy(clock):
    async with kafka_broker(clock, max_pending=77) as (_, _, raw):
        configs = await configs_of(raw, "t")
        assert configs["chronos.max.pending"] == "77"
        await create(raw, configs)
        assert await configs_of(raw, "new") == configs


async def test_invalid_topics_get_kafkas_errors_and_a_dry_run_creates_nothing(clock):
    refusals = [
        ({"name": "t"}, "topic_already_exists"),
        ({"name": "a b"}, "invalid_topic_exception"),
        ({"num_partitions": 0}, "invalid_partitions"),
        ({"replication_factor": 3}, "invalid_replication_factor"),
        ({"replication_factor": 0}, "invalid_replication_factor"),
        ({"assignments": [{"broker_ids": [1]}]}, "invalid_replica_assignment"),
        ({"configs": {"cleanup.policy": "squash"}}, "invalid_config"),
        ({"configs": {"retention.ms": "soon"}}, "invalid_config"),
        ({"configs": {"retention.ms": "-2"}}, "invalid_config"),
        ({"configs": {"chronos.acks": "-" + "9" * 19}}, "invalid_config"),
        ({"configs": {"retension.ms": "1"}}, "invalid_config"),
    ]
    async with kafka_broker(clock) as (_, _, raw):
        for fields, error in refusals:
            for dry_run in (True, False):
                assert (await create(raw, dry_run=dry_run, **fields)).error_code.name == error
        assert not (await create(raw, dry_run=True)).error_code
        assert await configs_of(raw, "new") is ErrorCode.unknown_topic_or_partition


async def test_any_node_creates_describes_and_deletes_a_topic(clock):
    async with kafka_cluster(clock) as nodes:
        first, second, third = [await RawKafka.connect(node) for node in nodes.running]
        created = await create(first, num_partitions=2)
        assert (created.num_partitions, created.replication_factor) == (2, 3)
        assert (await configs_of(second, "new"))["min.insync.replicas"] == "2"
        for code in (ErrorCode.none, ErrorCode.unknown_topic_id):
            deleted = await third.request(
                "delete_topics", 6, topics=[{"topic_id": created.topic_id}]
            )
            assert deleted.responses[0].error_code is code


async def test_a_group_is_listed_once_and_can_be_deleted_when_empty(clock):
    async with kafka_cluster(clock) as nodes:
        leader, follower = await stable_pair(await coordinator(nodes))
        await leader.commit(1)
        everywhere = [await RawKafka.connect(node) for node in nodes.running]

        async def listed(*states):
            replies = [await r.request("list_groups", 5, states_filter=states) for r in everywhere]
            return [group.group_id for reply in replies for group in reply.groups]

        async def delete():
            response = await leader.raw.request("delete_groups", 2, groups_names=["g"])
            return response.results[0].error_code

        group, other = (await leader.raw.request("describe_groups", 5, groups=["g", ""])).groups
        assert [m.member_assignment for m in group.members] == [assignment(0), assignment(1)]
        assert other.error_code is ErrorCode.invalid_group_id
        assert (await listed("STABLE"), await listed("Empty")) == (["g"], [])
        assert await delete() is ErrorCode.non_empty_group
        await leader.leave()
        await follower.leave()
        assert await listed("Empty") == ["g"]
        assert [await delete(), await delete()] == [ErrorCode.none, ErrorCode.group_id_not_found]
        assert (await listed(), await leader.committed()) == ([], (-1, ""))


async def test_an_offset_is_deleted_only_while_nobody_subscribes_to_its_topic(clock):
    async with kafka_broker(clock) as (_, _, raw):
        member = Member(raw)
        await member.commit(1)
        await member.join()
        topics = [{"name": "t", "partitions": [{"partition_index": 0}]}]
        for code, offset in ((ErrorCode.group_subscribed_to_topic, 1), (ErrorCode.none, -1)):
            response = await raw.request("offset_delete", 0, group_id="g", topics=topics)
            assert response.topics[0].partitions[0].error_code is code
            assert await member.committed() == (offset, "")
            await member.leave()
