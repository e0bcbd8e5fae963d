"""The classic group protocol, step by step in virtual time."""

from datetime import timedelta

import pytest
import trio

from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.node.groups.kafka import coordinator as coordinator_module
from chronosdb.node.groups.kafka import membership
from tests.support.kafka import kafka_broker
from tests.support.kafka_member import (
    REBALANCE_S,
    SESSION_S,
    Member,
    assignment,
    coordinator,
    join_fields,
    stable_pair,
    subscription,
)


@pytest.mark.long
async def test_every_version_joins_syncs_and_leaves(raw):
    for version in range(10):
        member = Member(raw)
        if version >= 4:
            assert (await member.join(version)).error_code is ErrorCode.member_id_required
        joined = await member.join(version)
        assert joined.leader == member.id
        assert joined.protocol_name == "range"
        assert [one.metadata for one in joined.members] == [subscription("t")]
        fields = member.identity | {"members": [member.identity]}
        for api, newest in (("sync_group", 5), ("heartbeat", 4), ("leave_group", 5)):
            assert not (await raw.request(api, min(version, newest), **fields)).error_code


async def test_a_leaving_member_causes_a_rebalance(node):
    leader, follower = await stable_pair(node)
    assert await leader.leave() is ErrorCode.none
    assert await follower.heartbeat() is ErrorCode.rebalance_in_progress
    assert (await follower.join()).leader == follower.id
    assert await leader.leave() is ErrorCode.unknown_member_id


async def test_a_silent_member_keeps_its_partitions_for_its_session_timeout(node):
    leader, follower = await stable_pair(node)
    assert await leader.heartbeats(SESSION_S - 1) is ErrorCode.none
    assert await leader.heartbeats(2) is ErrorCode.rebalance_in_progress
    assert await follower.commit(1) is ErrorCode.unknown_member_id


async def test_only_the_current_generation_commits(node, raw):
    leader, follower = await stable_pair(node)
    await leader.start_join()
    assert await follower.commit(1) is ErrorCode.none  # Before it gives up its partitions.
    await follower.join()
    assert await follower.commit(2) is ErrorCode.rebalance_in_progress
    await leader.joined()
    await leader.sync(leader, follower)
    follower.generation -= 1
    assert await follower.commit(3) is ErrorCode.illegal_generation
    assert await Member(raw).commit(4) is ErrorCode.unknown_member_id
    assert await leader.committed() == (1, "")


async def test_a_follower_causes_a_rebalance_only_with_a_changed_subscription(node):
    leader, follower = await stable_pair(node)
    assert (await follower.join()).generation_id == leader.generation
    assert await leader.heartbeat() is ErrorCode.none
    await follower.start_join(**join_fields("other"))
    assert await leader.heartbeat() is ErrorCode.rebalance_in_progress


async def test_a_member_that_never_rejoins_is_dropped_at_the_rebalance_timeout(node):
    leader, follower = await stable_pair(node)
    await leader.start_join()
    assert await follower.heartbeats(REBALANCE_S - 1) is ErrorCode.rebalance_in_progress
    assert await follower.heartbeats(2) is ErrorCode.unknown_member_id
    assert [one.member_id for one in (await leader.joined()).members] == [leader.id]


@pytest.mark.parametrize("alive_s", [0, REBALANCE_S + 1])
async def test_a_leader_that_never_assigns_is_replaced(node, alive_s):
    leader, follower = await stable_pair(node)
    await leader.start_join()
    await follower.join()
    await leader.joined()
    await follower.start_sync()
    await leader.heartbeats(alive_s)
    with trio.fail_after(1 if alive_s else SESSION_S + 1):
        assert (await follower.response()).error_code is ErrorCode.rebalance_in_progress
    assert (await follower.join()).leader == follower.id


async def test_a_newcomer_that_disconnects_while_joining_gets_no_partitions(node, raw):
    leader, follower = await stable_pair(node)
    await Member(raw).start_join()
    await raw.stream.aclose()
    await trio.sleep(3)
    await follower.start_join()
    with trio.fail_after(1):
        assert len((await leader.join()).members) == 2


@pytest.mark.parametrize("version", [5, 9])
async def test_a_static_member_restarts_without_a_rebalance_and_fences_its_old_self(
    node, raw, version
):
    old, follower = await stable_pair(node, ("a", "b"))
    new = Member(raw, "a")
    joined = await new.join(version)
    assert joined.skip_assignment if version == 9 else joined.leader != new.id
    assert (await new.sync()).assignment == assignment(0)
    assert await follower.heartbeat() is ErrorCode.none
    assert await old.commit(1) is await old.heartbeat() is ErrorCode.fenced_instance_id


async def test_a_static_member_outlasts_a_rebalance_until_it_is_removed_by_name(node):
    leader, follower = await stable_pair(node, ("a", "b"))
    await leader.start_join()
    await follower.heartbeats(REBALANCE_S + 1)
    assert len((await leader.joined()).members) == 2
    assert await Member(leader.raw, "b").leave() is ErrorCode.none
    assert len((await leader.join()).members) == 1


async def test_the_strategy_changes_once_all_members_support_it(node):
    leader, follower = await stable_pair(node)
    both = join_fields(strategies=("cooperative-sticky", "range"))
    for fields, chosen in (({}, "range"), (both, "cooperative-sticky")):
        await leader.start_join(**both)
        assert (await follower.join(**fields)).protocol_name == chosen
        await leader.joined()
        await leader.sync()


async def test_a_refused_join_does_not_disturb_the_group(clock, monkeypatch):
    monkeypatch.setattr(membership, "MEMBERS_MAX", 2)
    monkeypatch.setattr(coordinator_module, "MEMORY_BYTES_MAX", 20_000)
    refusals = [
        (join_fields(strategies=["sticky"]), "inconsistent_group_protocol"),
        ({"protocol_type": "connect"}, "inconsistent_group_protocol"),
        ({"group_id": "new", "protocols": []}, "inconsistent_group_protocol"),
        ({"session_timeout": timedelta()}, "invalid_session_timeout"),
        ({"group_id": ""}, "invalid_group_id"),
        ({"member_id": "stranger"}, "unknown_member_id"),
        ({}, "group_max_size_reached"),
        ({"protocols": [{"metadata": bytes(20_000)}]}, "coordinator_load_in_progress"),
    ]
    async with kafka_broker(clock) as (node, _, raw):
        leader, _ = await stable_pair(node)
        for fields, error in refusals:
            assert (await Member(raw).join(**fields)).error_code.name == error
            assert await leader.heartbeat() is ErrorCode.none


@pytest.mark.long
async def test_an_isolated_coordinator_stops_before_its_successor_starts(nodes):
    [old] = {await coordinator(nodes, node) for node in nodes.running}
    others = [node for node in nodes.running if node is not old]
    outsider = await Member.connect(others[0])
    assert (await outsider.join()).error_code is ErrorCode.not_coordinator
    first, second = await stable_pair(old)
    old.hosts.isolate(old.name, [node.name for node in others])
    while (new := await coordinator(nodes, others[0])) is old:  # noqa: ASYNC110
        await trio.sleep(0.2)
    assert await first.heartbeat() is ErrorCode.not_coordinator
    await trio.sleep(1)
    for member in (first, second):  # They arrive apart, yet form one generation.
        member.raw = (await Member.connect(new)).raw
        assert await member.heartbeat() is ErrorCode.unknown_member_id
        await member.start_join(member_id="")
        await trio.sleep(2)
    assert len((await first.joined()).members) == 2
    old.hosts.heal()
