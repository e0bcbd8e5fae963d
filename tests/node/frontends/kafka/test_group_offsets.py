"""Committed offsets: durability, retention, and their place in the native group commands."""

import pytest
import trio

from chronosdb.client import Conflict, Event
from chronosdb.node.frontends.kafka.schema import ErrorCode
from tests.node.partition.support import HOW, NODE, SHORT, days, first_offset, restart
from tests.support.in_process import topic_broker
from tests.support.kafka import LISTEN, kafka_broker, kafka_cluster, record
from tests.support.kafka_member import Member, coordinator, stable_pair
from tests.support.waiting import until


@HOW
async def test_a_rewound_offset_and_its_metadata_survive(clock, how):
    async with topic_broker(clock, kafka_listen=LISTEN) as (node, client):
        member = await Member.connect(node)
        assert await member.committed() == (-1, "")
        assert await member.commit(7) is await member.commit(3, metadata="é") is ErrorCode.none
        await restart(node, client, how)
        assert await (await Member.connect(node)).committed() == (3, "é")


async def test_commits_bypass_raft_and_repeated_ones_write_nothing(node, raw):
    await Member(raw).commit(1)
    index = node.node.mode.metadata.applied_index
    await Member(raw).commit(2)
    node.disk.calls.clear()
    assert await Member(raw).commit(2) is ErrorCode.none
    assert node.node.mode.metadata.applied_index == index
    assert node.disk.calls == []


@pytest.mark.long
@pytest.mark.usefixtures("steady")
async def test_retention_waits_for_the_offset_and_keeps_it(clock):
    async with topic_broker(clock, topic=SHORT, kafka_listen=LISTEN, **NODE) as (node, client):
        await (await Member.connect(node)).commit(1)
        await days(node, client, 8)
        assert first_offset(node) == 0
        await (await Member.connect(node)).commit(50, metadata="kept")
        await days(node, client, 12)
        assert 32 < first_offset(node) <= 50  # The segment with the commit is gone.
        await restart(node, client, "views deleted")
        assert await (await Member.connect(node)).committed() == (50, "kept")


@pytest.mark.parametrize("first", [0, 2])
async def test_a_reset_to_the_earliest_offset_commits_the_first_retained_one(raw, first):
    await raw.produce(*[record()] * 5)
    await Member(raw).commit(4)
    await raw.request(
        "delete_records", 2, topics=[{"name": "t", "partitions": [{"offset": first}]}]
    )
    assert await Member(raw).commit(-2) is ErrorCode.none
    assert await Member(raw).committed() == (first, "")


async def test_invalid_commits_are_refused(raw):
    member = Member(raw)
    for place in ({"partition": 1}, {"partition": -1}, {"topic": "none"}, {"topic": "a b"}):
        assert await member.commit(1, **place) is ErrorCode.unknown_topic_or_partition
    assert await member.commit(1, metadata="x" * 4097) is ErrorCode.offset_metadata_too_large
    assert await member.committed() == await member.committed(-1) == (-1, "")


async def test_the_largest_offset_has_no_lag_and_survives_a_checkpoint(node, db, raw):
    await Member(raw).commit(2**63 - 1)
    await node.restart()
    assert await (await Member.connect(node)).committed() == (2**63 - 1, "")
    assert (await db.group("t", "g")).lag == 0


async def test_a_fetch_without_topics_returns_all_offsets(clock):
    async with kafka_broker(clock, partitions=3) as (_, _, raw):
        await Member(raw).commit(5, partition=1)
        response = await raw.request("offset_fetch", 8, groups=[{"group_id": "g", "topics": None}])
        [topic] = response.groups[0].topics
        assert [(p.partition_index, p.committed_offset) for p in topic.partitions] == [(1, 5)]


@pytest.mark.long
async def test_native_and_kafka_consumers_cannot_share_a_group(db, raw):
    async with db.consume("t", group="g"):
        assert (await Member(raw).join()).error_code is ErrorCode.inconsistent_group_protocol
        assert await Member(raw).commit(1) is ErrorCode.inconsistent_group_protocol
    await db.delete_group("t", "g")
    await Member(raw).commit(1)
    with pytest.raises(Conflict, match="mode kafka"):
        async with db.consume("t", group="g"):
            pass


async def check_native_commands(node, db):
    results = await db.publish_many(
        "t", [Event(payload=b"", message_id=f"e{n}") for n in range(30)]
    )
    lag = sum(result.partition == 0 for result in results) - 2
    leader, follower = await stable_pair(node)
    await leader.commit(2)
    assert [(g.name, g.mode, g.members, g.lag) for g in await db.groups("t")] == [
        ("g", "kafka", 2, lag)
    ]
    assert sorted(member.partitions for member in (await db.group("t", "g")).members) == [[0], [1]]
    with pytest.raises(Conflict, match="has members"):
        await db.delete_group("t", "g")
    with pytest.raises(Conflict, match="being consumed"):
        await db.delete_topic("t")
    with pytest.raises(Conflict, match="commit over the reset"):
        await db.reset_group("t", "g", to="earliest", force=True)
    await leader.leave()
    await follower.leave()
    await db.reset_group("t", "g", to="earliest")
    assert await leader.committed() == (0, "")
    await db.delete_group("t", "g")
    assert await leader.committed() == (-1, "")


@pytest.mark.long
async def test_native_commands_show_reset_and_delete_a_kafka_group(clock):
    async with kafka_broker(clock, partitions=2) as (node, db, _):
        await check_native_commands(node, db)


@pytest.mark.long
async def test_native_commands_work_across_a_cluster(clock):
    async with kafka_cluster(clock) as nodes, nodes.library() as db:
        await check_native_commands(await coordinator(nodes), db)


async def leading_coordinator(nodes):
    """Make the group's coordinator the leader of partition 0, and return it."""
    node = await coordinator(nodes)
    async with nodes.library() as db:
        await db.cluster.transfer(node.name, topic="t")
    await until(lambda: node.view.topics["t"].leaders[0] == node.name, 60, every_s=0.5)
    return node


@pytest.mark.long
async def test_offsets_survive_the_loss_of_the_coordinator_and_a_leader(nodes):
    old = await leading_coordinator(nodes)
    member = await Member.connect(old)
    for partition in range(3):
        assert await member.commit(10 + partition, partition) is ErrorCode.none
    await old.kill()
    member = await Member.connect(nodes.any)
    for partition in range(3):
        found = ErrorCode.coordinator_load_in_progress
        with trio.fail_after(15):
            while found is ErrorCode.coordinator_load_in_progress:
                found = await member.committed(partition)
        assert found == (10 + partition, "")
    assert await (await Member.connect(await coordinator(nodes))).commit(1) is ErrorCode.none


@pytest.mark.long
async def test_a_commit_is_not_confirmed_without_a_quorum(nodes):
    node = await leading_coordinator(nodes)
    member = await Member.connect(node)
    assert await member.commit(1) is ErrorCode.none
    await trio.sleep(1)
    nodes.cut_off(node.name)
    assert await member.commit(2) is ErrorCode.not_coordinator
    node.hosts.heal()
