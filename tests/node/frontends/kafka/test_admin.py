"""The admin APIs for topics, configs and groups."""

import pytest
import trio

from chronosdb.node.frontends.kafka.names import group_id_of, group_name, is_name
from chronosdb.node.frontends.kafka.schema import ErrorCode
from tests.support.kafka import RawKafka, kafka_broker
from tests.support.kafka_member import Member, assignment, coordinator, stable_pair


async def create(raw, configs=None, *, dry_run=False, **fields):
    topic = {"name": "new", "num_partitions": -1, "replication_factor": -1} | fields
    topic["configs"] = [{"name": name, "value": value} for name, value in (configs or {}).items()]
    return (await raw.request("create_topics", 7, topics=[topic], validate_only=dry_run)).topics[0]


async def configs_of(raw, name):
    resource = {"resource_type": 2, "resource_name": name, "configuration_keys": None}
    [result] = (await raw.request("describe_configs", 4, resources=[resource])).results
    return result.error_code or {config.name: config.value for config in result.configs}


async def test_configs_become_topic_settings(db, raw):
    given = {"retention.ms": "60000", "retention.bytes": "-1", "chronos.max.pending": "9"}
    given |= {"flush.ms": str(2**63 - 1), "min.cleanable.dirty.ratio": "0.01"}
    given |= {"compression.type": "lz4", "preallocate": "true"}
    assert not (await create(raw, given)).error_code
    native = {"retention_ms": 60_000, "dedup_window_ms": 60_000, "retention_bytes": 0}
    await db.create_topic("new", max_pending=9, **native)  # The other configs are no conflict.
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
        ({"configs": {"flush.ms": "-3"}}, "invalid_config"),
        ({"configs": {"compression.type": "zip"}}, "invalid_config"),
        ({"configs": {"segment.bytes": "large"}}, "invalid_config"),
        ({"configs": {"min.cleanable.dirty.ratio": "2"}}, "invalid_config"),
        ({"configs": {"retension.ms": "1"}}, "invalid_config"),
    ]
    async with kafka_broker(clock) as (_, _, raw):
        for fields, error in refusals:
            for dry_run in (True, False):
                assert (await create(raw, dry_run=dry_run, **fields)).error_code.name == error
        assert not (await create(raw, dry_run=True)).error_code
        assert await configs_of(raw, "new") is ErrorCode.unknown_topic_or_partition


async def alter(raw, *configs, api="incremental_alter_configs", **fields):
    rows = [{"name": n, "config_operation": op, "value": value} for n, op, value in configs]
    resource = {"resource_type": 2, "resource_name": "t", "configs": rows}
    return (await raw.request(api, 1, resources=[resource], **fields)).responses[0].error_code.name


async def test_configs_are_set_appended_to_and_deleted(db, raw):
    assert await alter(raw, ("retention.ms", 0, "5000"), validate_only=True) == "none"
    assert (await db.topic("t")).settings == {}
    await alter(raw, ("retention.ms", 0, "5000"), ("cleanup.policy", 2, "compact"))
    expected = {"retention_ms": 5000, "dedup_window_ms": 5000, "cleanup": 2}
    assert (await db.topic("t")).settings == expected
    await alter(raw, ("retention.ms", 1, None), ("cleanup.policy", 3, "delete"))
    assert (await db.topic("t")).settings == {"dedup_window_ms": 5000, "cleanup": 1}


async def test_a_replacement_resets_only_the_configs_that_kafka_has(db, raw):
    await alter(raw, ("segment.ms", 0, "1"), ("chronos.max.pending", 0, "9"))
    await alter(raw, ("flush.ms", 0, "2"), api="alter_configs")
    assert (await db.topic("t")).settings == {"max_pending": 9, "kafka.flush.ms": 2}


async def test_invalid_changes_are_refused_even_in_a_dry_run(clock):
    wrong = [("typo", 1, None), ("retention.ms", 2, "1"), ("min.insync.replicas", 0, "2")]
    async with kafka_broker(clock) as (_, _, raw):
        for config in wrong:
            assert await alter(raw, config, validate_only=True) == "invalid_config"


async def test_a_broker_describes_its_configs(clock):
    async with kafka_broker(clock, kafka_partitions=4) as (_, _, raw):
        resource = {"resource_type": 4, "configuration_keys": ["num.partitions"]}
        [result] = (await raw.request("describe_configs", 4, resources=[resource])).results
        assert [(config.value, config.read_only) for config in result.configs] == [("4", True)]


async def test_partitions_are_added_only_by_a_split(raw):
    topics = [{"name": "t", "count": count} for count in (1, 3)]
    results = (await raw.request("create_partitions", 3, topics=topics)).results
    assert [r.error_code.name for r in results] == ["invalid_partitions", "policy_violation"]
    assert "`chronos topic split t --partitions 4`" in results[1].error_message


async def test_only_native_consumers_prevent_the_deletion_of_a_topic(db, raw):
    async def delete():
        return (await raw.request("delete_topics", 5, topic_names=["t"])).responses[0]

    await Member(raw).commit(0)
    await Member(raw).join()
    async with db.consume("t", group="native"):
        assert (await delete()).error_code is ErrorCode.policy_violation
    assert (await delete()).error_code is ErrorCode.none


async def test_a_protected_topic_is_deleted_only_after_the_setting_is_cleared(db, raw):
    async def delete():
        return (await raw.request("delete_topics", 5, topic_names=["t"])).responses[0]

    await db.update_topic("t", protected=True)
    refusal = await delete()
    assert refusal.error_code is ErrorCode.policy_violation
    assert "is protected" in refusal.error_message
    await db.update_topic("t", protected="false")
    assert (await delete()).error_code is ErrorCode.none


@pytest.mark.long
async def test_every_replica_reports_its_size(nodes):
    raw = await RawKafka.connect(nodes.any)
    await trio.sleep(1)
    wanted = [{"topic": "t", "partitions": [0, 1, 2]}]
    [directory] = (await raw.request("describe_log_dirs", 4, topics=wanted)).results
    assert [one.partition_size > 0 for one in directory.topics[0].partitions] == [True] * 3


def test_any_group_id_has_a_name_of_its_own_that_leads_back_to_it():
    short = ["g", ".", "..", "$Default", "a:b", "a/b", "a:_3A", "a:.esc._3A", "é\n%41", "a.esc.x"]
    names = [group_name(group_id) for group_id in (*short, "x" * 250, "x" * 251, ":" * 99)]
    assert all(map(is_name, names))
    assert len(set(names)) == len(names)
    assert list(map(group_id_of, names)) == short + names[len(short) :]


@pytest.mark.long
async def test_any_node_creates_describes_and_deletes_a_topic(nodes):
    first, second, third = [await RawKafka.connect(node) for node in nodes.running]
    created = await create(first, num_partitions=2)
    assert created.num_partitions == 2
    assert created.replication_factor == 3
    assert (await configs_of(second, "new"))["min.insync.replicas"] == "2"
    for code in (ErrorCode.none, ErrorCode.unknown_topic_id):
        deleted = await third.request("delete_topics", 6, topics=[{"topic_id": created.topic_id}])
        assert deleted.responses[0].error_code is code


@pytest.mark.long
async def test_a_group_is_listed_once_and_can_be_deleted_when_empty(nodes):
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
    assert await listed("STABLE") == ["g"]
    assert await listed("Empty") == []
    assert await delete() is ErrorCode.non_empty_group
    await leader.leave()
    await follower.leave()
    assert await listed("Empty") == ["g"]
    assert [await delete(), await delete()] == [ErrorCode.none, ErrorCode.group_id_not_found]
    assert await listed() == []
    assert await leader.committed() == (-1, "")


async def test_an_offset_is_deleted_only_while_nobody_subscribes_to_its_topic(raw):
    member = Member(raw)
    await member.commit(1)
    await member.join()
    topics = [{"name": "t", "partitions": [{"partition_index": 0}]}]
    for code, offset in ((ErrorCode.group_subscribed_to_topic, 1), (ErrorCode.none, -1)):
        response = await raw.request("offset_delete", 0, group_id="g", topics=topics)
        assert response.topics[0].partitions[0].error_code is code
        assert await member.committed() == (offset, "")
        await member.leave()
