"""A planned stop of a node answers its Kafka requests, and keeps its groups' members (I44)."""

import json
from itertools import count

import pytest
import trio

from chronosdb.node.frontends.kafka.schema import ErrorCode
from chronosdb.node.groups.kafka import transfers
from chronosdb.testing.machine import DATA_DIR
from chronosdb.wire.errors import Overloaded
from tests.support.kafka import (
    RawKafka,
    kafka_cluster,
    produce_fields,
    record,
    record_batch,
)
from tests.support.kafka_member import SESSION_S, Member, assignment, coordinator, stable_pair

pytestmark = pytest.mark.long


async def reconnect(members, node):
    for member in members:
        member.raw = await RawKafka.connect(node)


async def test_a_produce_that_has_begun_is_answered(node, raw):
    await raw.produce(record())
    node.threads.delay_s = lambda: 0.2
    sent = await raw.send("produce", 9, **produce_fields(record_batch(record())))
    await trio.sleep(0.01)
    await node.stop()
    response = await raw.receive(*sent)
    assert response.responses[0].partition_responses[0].error_code is ErrorCode.none


async def test_a_waiting_fetch_is_answered_at_once(node, raw):
    async with trio.open_nursery() as nursery:

        async def stop_soon():
            await trio.sleep(1)
            await node.stop()

        nursery.start_soon(stop_soon)
        with trio.fail_after(1.1):
            assert await raw.values(wait_s=20) == {}


@pytest.mark.parametrize("instances", [(None, None), ("a", "b")])
async def test_members_outlast_a_standalone_restart(node, instances):
    members = await stable_pair(node, instances)
    await node.restart()
    await reconnect(members, node)
    assert await members[0].commit(1) is ErrorCode.none
    assert await members[1].heartbeat() is ErrorCode.none
    assert (await members[1].sync()).assignment == assignment(1)


async def test_a_dead_member_keeps_its_partitions_for_one_session_after_a_restart(node):
    leader, _gone = await stable_pair(node)
    await node.stop()
    await trio.sleep(10 * SESSION_S)
    await node.start()
    await reconnect([leader], node)
    assert await leader.heartbeats(SESSION_S - 1) is ErrorCode.none
    assert await leader.heartbeats(2) is ErrorCode.rebalance_in_progress


async def test_a_living_member_has_time_to_return(node):
    leader, late = await stable_pair(node)
    await late.raw.stream.aclose()
    assert await leader.heartbeats(SESSION_S - 1) is ErrorCode.none
    await node.restart()
    await reconnect([leader], node)
    assert await leader.heartbeats(SESSION_S - 1) is ErrorCode.none
    await reconnect([late], node)
    assert await late.commit(1) is ErrorCode.none


async def test_a_new_member_waits_for_the_sessions_of_the_missing_ones(node):
    await stable_pair(node)
    await node.restart()
    began_s = trio.current_time()
    joined = await (await Member.connect(node)).join()
    assert len(joined.members) == 1
    assert trio.current_time() - began_s == pytest.approx(SESSION_S, abs=0.6)


async def test_sessions_stand_still_while_their_coordinator_cannot_serve(node, monkeypatch):
    members = await stable_pair(node)
    with monkeypatch.context() as patch:
        patch.setattr(node.node.service._backend.coordinator, "_has_lease", lambda: False)
        await trio.sleep(2 * SESSION_S)
    assert await members[0].commit(1) is ErrorCode.none


async def test_members_join_again_if_their_file_is_damaged(node):
    members = await stable_pair(node)
    await node.stop()
    node.disk.write_file_atomic(f"{DATA_DIR}/kafka-groups", b"{")
    await node.start()
    await reconnect(members, node)
    assert await members[0].heartbeat() is ErrorCode.unknown_member_id


async def test_members_follow_their_coordinator_away_and_back(nodes):
    home = await coordinator(nodes)
    members = await stable_pair(home)
    for step in (home.stop, home.start):
        await step()
        await trio.sleep(0.3)
        current = await coordinator(nodes)
        assert (current is home) == home.running
        await reconnect(members, current)
        assert await members[0].commit(1) is ErrorCode.none
        assert await members[1].heartbeat() is ErrorCode.none


async def test_members_join_again_if_their_group_has_an_unknown_form(node):
    members = await stable_pair(node)
    await node.stop()
    path = f"{DATA_DIR}/kafka-groups"
    saved = json.loads(node.disk.read_file(path))
    saved["groups"] = dict.fromkeys(saved["groups"], "AAAA")
    node.disk.write_file_atomic(path, json.dumps(saved).encode())
    await node.start()
    await reconnect(members, node)
    assert await members[0].heartbeat() is ErrorCode.unknown_member_id


async def test_a_node_with_a_full_disk_stops_and_its_members_join_again(node, caplog):
    members = await stable_pair(node)
    node.leave_free(0)
    await node.stop()
    assert "have to join their groups again" in caplog.text
    node.disk.capacity = 1 << 40
    await node.start()
    await reconnect(members, node)
    assert await members[0].heartbeat() is ErrorCode.unknown_member_id


@pytest.mark.parametrize(
    ("refusals", "answer"), [(20, ErrorCode.none), (1000, ErrorCode.unknown_member_id)]
)
async def test_a_refused_transfer_of_a_group_is_tried_for_some_seconds(
    autojump_clock, monkeypatch, refusals, answer
):
    keep = transfers.Transfers._keep
    tries = count()

    async def keep_later(*arguments):
        if next(tries) < refusals:
            raise Overloaded("try again")
        return await keep(*arguments)

    monkeypatch.setattr(transfers.Transfers, "_keep", keep_later)
    async with kafka_cluster(autojump_clock) as nodes:
        home = await coordinator(nodes)
        members = await stable_pair(home)
        await home.stop()
        await trio.sleep(0.3)
        await reconnect(members, await coordinator(nodes))
        assert await members[1].heartbeat() is answer


async def test_an_old_offer_of_a_group_is_forgotten(nodes, monkeypatch):
    monkeypatch.setattr(transfers, "_OFFER_S", 0)
    home = await coordinator(nodes)
    members = await stable_pair(home)
    await home.stop()
    await trio.sleep(0.3)
    await reconnect(members, await coordinator(nodes))
    assert await members[1].heartbeat() is ErrorCode.unknown_member_id


async def test_a_member_asks_again_while_its_group_may_be_on_its_way_back(nodes):
    home = await coordinator(nodes)
    members = await stable_pair(home)
    await home.crash()
    await trio.sleep(15)
    await home.start()
    await trio.sleep(0.3)
    assert await coordinator(nodes) is home
    await reconnect(members, home)
    assert await members[0].heartbeat() is ErrorCode.not_coordinator
    await trio.sleep(transfers.TRANSFER_S + 1)
    assert await members[0].heartbeat() is ErrorCode.unknown_member_id


async def test_members_wait_for_a_group_that_returns_slowly(autojump_clock, monkeypatch):
    keep = transfers.Transfers._keep

    async def keep_slowly(*arguments):
        await trio.sleep(2)
        return await keep(*arguments)

    monkeypatch.setattr(transfers.Transfers, "_keep", keep_slowly)
    async with kafka_cluster(autojump_clock) as nodes:
        home = await coordinator(nodes)
        members = await stable_pair(home)
        await home.stop()
        await home.start()
        await trio.sleep(0.3)
        await reconnect(members, home)
        assert await members[0].commit(1) is ErrorCode.not_coordinator
        await trio.sleep(1.2)
        assert await members[0].commit(1) is ErrorCode.not_coordinator
        await trio.sleep(1)
        assert await members[0].commit(1) is ErrorCode.none


async def test_a_returned_group_outlasts_its_offer(nodes, monkeypatch):
    monkeypatch.setattr(transfers, "_OFFER_S", 1)
    home = await coordinator(nodes)
    members = await stable_pair(home)
    await home.stop()
    await home.start()
    await trio.sleep(2)
    await reconnect(members, home)
    assert await members[0].commit(1) is ErrorCode.none


async def test_a_produce_that_arrives_during_a_stop_is_not_stored(node, raw):
    await raw.produce(record())
    node.threads.delay_s = lambda: 0.2
    fields = produce_fields(record_batch(record()))
    sent = await raw.send("produce", 9, **fields)
    await trio.sleep(0.01)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.stop)
        await trio.sleep(0.05)
        await raw.send("produce", 9, **fields)
    await raw.receive(*sent)
    with pytest.raises(EOFError):
        await raw.receive_frame()
    await node.start()
    async with node.library() as db:
        assert len([one async for one in db.replay("t")]) == 2
