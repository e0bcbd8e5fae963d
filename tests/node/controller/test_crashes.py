"""A crash is acted on at once, and a node that only looks crashed does no harm (I9, I16)."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client.backup_source import BackupSource
from chronosdb.node.backup.cut import take_cut
from chronosdb.node.controller.crashes import OldLeases, look_crashed
from chronosdb.node.controller.messages import Heartbeat
from chronosdb.node.partition.writing.acks import Acks
from chronosdb.raft import NodeInfo, NodeState, Options
from chronosdb.wire import encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Overloaded
from tests.support.http_api import Api, publish
from tests.support.in_cluster import cluster
from tests.support.kafka import RawKafka, kafka_cluster, record
from tests.support.raw_client import event
from tests.support.sick_disks import sick_disks

pytestmark = pytest.mark.long

either_role = pytest.mark.parametrize("is_controller", [True, False])


@pytest.fixture
async def db(nodes):
    async with nodes.library() as client:
        yield client


async def leader_of_t(nodes, is_controller=False):
    """Create a topic with one partition, and return its leader and the other nodes."""
    leader = nodes[(await nodes.topic(partitions=1)).leaders[0]]
    others = [node for node in nodes.running if node is not leader]
    await leader.mode.metadata.transfer(leader.name if is_controller else others[0].name)
    await trio.sleep(1)
    return leader, others


def shut_out(nodes, victim, others, *, unnoticed=True):
    """Let a firewall make `victim` look crashed. If `unnoticed`, it only hears nothing."""
    for other in others:
        nodes.hosts.reject(other.name, victim.name)
        nodes.hosts.reject(victim.name, other.name)
        if unnoticed:
            nodes.hosts.rejected.remove((victim.name, other.name))
            nodes.hosts.largest_bytes[victim.name, other.name] = 0


async def successor(nodes, former, others):
    with trio.fail_after(0.2):
        while others[0].view.topics["t"].leaders[0] == former.name:  # noqa: ASYNC110
            await trio.sleep(0.01)
    await trio.sleep(0.05)
    return nodes[others[0].view.topics["t"].leaders[0]]


def serves(node):
    return node.mode.partition_manager.leading(node.view.topics["t"], 0) is not None


@asynccontextmanager
async def beside_a_living_leader(clock, is_controller=False, **settings):
    """Yield the nodes, a leader that looks crashed and still has its lease, and its successor."""
    async with cluster(clock, **settings) as nodes:
        former, others = await leader_of_t(nodes, is_controller)
        shut_out(nodes, former, others)
        elected = await successor(nodes, former, others)
        assert serves(former)
        yield nodes, former, elected
        nodes.hosts.heal()


@either_role
async def test_a_publish_waits_only_briefly_after_a_crash(nodes, db, is_controller):
    leader, _ = await leader_of_t(nodes, is_controller)
    await db.publish("t", b"before")
    await leader.kill()
    with trio.fail_after(0.2):
        assert (await db.publish("t", b"after")).offset == 1


async def test_a_followers_crash_does_not_delay_a_publish(nodes, db):
    topic = await nodes.topic(partitions=1)
    leader, preferred, _ = topic.replicas[0]
    await nodes[leader].mode.metadata.transfer(leader)
    await db.publish("t", b"before")
    await trio.sleep(1)
    await nodes[preferred].kill()
    with trio.fail_after(0.02):
        await db.publish("t", b"after")


async def test_http_publishes_are_taken_before_the_old_lease_ends(clock):
    async with beside_a_living_leader(clock) as (nodes, former, _):
        with trio.fail_after(0.2):
            for node in nodes.running:
                if node is not former:
                    await publish(Api(node), 1)


async def test_kafka_records_are_taken_before_the_old_lease_ends(clock):
    async with kafka_cluster(clock) as nodes:
        former = nodes[nodes.any.view.topics["t"].leaders[0]]
        others = [node for node in nodes.running if node is not former]
        shut_out(nodes, former, others)
        raw = await RawKafka.connect(await successor(nodes, former, others))
        assert (await raw.produce(record())).error_code == 0
        assert serves(former)
        nodes.hosts.heal()


@either_role
async def test_a_successor_delivers_only_after_the_old_lease_has_ended(clock, is_controller):
    async with beside_a_living_leader(clock, is_controller) as (_, former, elected):
        client = await elected.connect()
        await client.subscribe()
        await client.publish(event("e", elected.now_ms))
        await client.next_event(within_ms=1500)
        assert not serves(former)


async def test_a_successor_answers_no_read_before_the_old_lease_has_ended(clock):
    async with beside_a_living_leader(clock) as (_, _, elected):
        with pytest.raises(Overloaded, match="waits for the former leader's lease"):
            await (await elected.connect()).get("e")


async def test_a_later_controller_and_successor_wait_for_the_same_lease(clock):
    async with beside_a_living_leader(clock, lease_ms=8000) as (nodes, former, elected):
        [third] = (node for node in nodes.running if node not in {former, elected})
        await trio.sleep(1)
        controller = nodes[third.mode.metadata.leader]
        await controller.mode.metadata.transfer((third if controller is elected else elected).name)
        elected.mode.heartbeats.abstain(True)
        await trio.sleep(2)
        assert third.view.topics["t"].leaders[0] == third.name
        assert serves(former)
        assert not serves(third)


async def test_a_new_controller_waits_for_the_lease_of_a_node_that_only_it_cannot_hear(clock):
    async with cluster(clock, lease_ms=4000) as nodes:
        former, (first, second) = await leader_of_t(nodes)
        nodes.hosts.isolate(former.name, [second.name])
        await trio.sleep(8)
        await first.mode.metadata.transfer(second.name)
        await trio.sleep(1)
        elected = nodes[second.view.topics["t"].leaders[0]]
        assert elected is not former
        assert not serves(elected)
        await trio.sleep(5)
        assert serves(elected)
        nodes.hosts.heal()


@either_role
async def test_a_silent_leaders_successor_delivers_at_the_heartbeat_timeout(nodes, is_controller):
    former, others = await leader_of_t(nodes, is_controller)
    nodes.hosts.isolate(former.name, [other.name for other in others])
    # Without a controller, the Raft election comes first, and its timeout is random.
    await trio.sleep(Options().election_max_s + 0.1 if is_controller else 1.7)
    assert any(map(serves, others))
    nodes.hosts.heal()


async def test_a_restart_spares_the_successor_the_rest_of_a_long_lease(clock):
    async with cluster(clock, lease_ms=30_000) as nodes:
        former, others = await leader_of_t(nodes)
        await former.kill()
        elected = await successor(nodes, former, others)
        assert not serves(elected)
        await former.start()
        assert serves(elected)


async def test_a_node_that_returns_at_once_stays_fenced_until_its_lease_has_ended(clock):
    async with beside_a_living_leader(clock, lease_ms=8000) as (nodes, former, elected):
        nodes.hosts.heal()
        await trio.sleep(6)
        assert former.mode.heartbeats.held
        assert elected.view.nodes[former.name].state is NodeState.FENCED
        await trio.sleep(3)
        assert elected.view.nodes[former.name].state is NodeState.ALIVE


async def heal_after(nodes, delay_s):
    await trio.sleep(delay_s)
    nodes.hosts.heal()


async def test_a_backup_does_not_take_the_log_of_a_replaced_leader(clock):
    async with cluster(clock) as nodes:
        former, others = await leader_of_t(nodes)
        nodes.hosts.reject("other", former.name)
        async with nodes.library() as db, nodes.library("other") as other_db:
            await db.publish("t", b"first")
            source = BackupSource(db)
            source.metadata = BackupSource(other_db).metadata
            nodes.hosts.isolate("library", [node.name for node in others])
            shut_out(nodes, former, others)
            elected = await successor(nodes, former, others)
            await (await elected.connect()).publish(event("second", 0))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(heal_after, nodes, 0.5)
                [span] = (await take_cut(source)).ranges.values()
            assert span.end.offset == 2


@either_role
async def test_a_leader_that_finds_the_voters_refusing_stops_serving(nodes, is_controller):
    former, others = await leader_of_t(nodes, is_controller)
    shut_out(nodes, former, others, unnoticed=False)
    await successor(nodes, former, others)
    assert not serves(former)
    nodes.hosts.heal()


@either_role
@pytest.mark.parametrize("unnoticed", [True, False])
async def test_a_brief_reset_loses_nothing_with_acks_leader(nodes, db, is_controller, unnoticed):
    leader, others = await leader_of_t(nodes, is_controller)
    await db.publish("t", b"before", acks="leader")
    client = await leader.connect()
    await trio.sleep(0.01)
    shut_out(nodes, leader, others, unnoticed=unnoticed)
    await trio.sleep(0.1)
    with trio.fail_after(0.1):
        await client.call(m.Publish, "t", 0, encode_batch([event("during")]), Acks.LEADER)
    await heal_after(nodes, 0.4)
    await trio.sleep(5)
    assert await db.get("t", "during") is not None


@either_role
@pytest.mark.parametrize("unnoticed", [True, False])
async def test_a_brief_reset_does_not_lose_the_first_publish_with_acks_leader(
    nodes, db, is_controller, unnoticed
):
    leader, others = await leader_of_t(nodes, is_controller)
    await db.publish("t", b"before")
    shut_out(nodes, leader, others, unnoticed=unnoticed)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(heal_after, nodes, 0.5)
        await db.publish("t", b"", message_id="during", acks="leader")
    await trio.sleep(5)
    assert await db.get("t", "during") is not None


@pytest.mark.parametrize("has_dead_voter", [False, True])
async def test_the_first_publish_with_acks_leader_waits_for_no_disk_of_a_follower(
    clock, monkeypatch, has_dead_voter
):
    with sick_disks(monkeypatch) as disks:
        async with cluster(clock) as nodes, nodes.library() as db:
            _, others = await leader_of_t(nodes)
            if has_dead_voter:
                await others.pop().kill()
                await trio.sleep(5)
            await db.publish("t", b"before")
            for other in others:
                disks.slow(other, 1, 1)
            with trio.fail_after(0.1):
                await db.publish("t", b"first", acks="leader")
            await trio.sleep(2)


async def test_a_node_that_acks_alone_is_replaced_when_its_heartbeats_stop(nodes, db):
    leader, _ = await leader_of_t(nodes)
    await db.publish("t", b"before", acks="leader")
    await trio.sleep(0.01)
    await leader.kill()
    with trio.fail_after(2):
        assert (await db.publish("t", b"after")).offset == 1


async def test_one_refused_peer_changes_no_leader(nodes):
    leader, (_, other) = await leader_of_t(nodes)
    before = leader.view.topics["t"].epochs
    shut_out(nodes, leader, [other], unnoticed=False)
    await trio.sleep(20)
    assert leader.view.topics["t"].epochs == before
    nodes.hosts.heal()


async def test_a_dead_node_is_not_taken_back_on_its_last_heartbeat(nodes):
    leader, (other, _) = await leader_of_t(nodes)
    await leader.kill()
    await trio.sleep(0.2)
    fenced = other.view.nodes
    await trio.sleep(3)
    assert other.view.nodes is fenced


@either_role
async def test_one_workers_report_of_an_exit_is_enough(nodes, db, is_controller):
    leader, others = await leader_of_t(nodes, is_controller)
    await db.publish("t", b"before")
    for other in others:  # As behind a proxy, which accepts connections for a closed port.
        nodes.hosts.largest_bytes[other.name, leader.name] = 0
    await leader.crash()
    others[1].mode.peers.note_exit(leader.name)
    assert await successor(nodes, leader, others) in others


def heartbeat(**findings):
    return Heartbeat(1, "a", None, 0, False, [], **findings)


@pytest.mark.parametrize(("witnesses", "crashed"), [("ab", set()), ("abx", set()), ("abc", {"e"})])
def test_only_a_majority_of_the_voters_counts(witnesses, crashed):
    heartbeats = {name: heartbeat(refusing=["e"]) for name in witnesses}
    assert look_crashed(heartbeats, "abcde") == crashed


def test_an_exit_counts_also_for_a_node_that_acks_alone():
    heartbeats = {"a": heartbeat(exited=["b"]), "b": heartbeat(acks_alone=True)}
    assert look_crashed(heartbeats, "abc") == {"b"}


def node_a(state, incarnation=1):
    return {"a": NodeInfo("a", "", incarnation, state=state)}


def test_a_restart_ends_the_wait_for_a_lease():
    leases = OldLeases(1, 0)
    leases.follow(node_a(NodeState.ALIVE), (), 10)
    leases.follow(node_a(NodeState.FENCED), (), 10)
    assert leases.ends_s(10) == {"a": 11.25}
    leases.follow(node_a(NodeState.FENCED, 2), (), 10)
    assert leases.ends_s(10) == {}


def test_a_voter_that_has_just_started_suspects_the_lease_of_a_fenced_node():
    leases = OldLeases(1, 10)
    leases.follow(node_a(NodeState.FENCED), (), 10.5)
    assert leases.ends_s(10.5) == {"a": 11.25}
