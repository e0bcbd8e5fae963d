"""Running jobs keep their leases through a change of leader or a lost connection (I27)."""

import math
from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import ChronosError, LeaseLost, Overloaded
from chronosdb.client.consuming.attachment import Source
from chronosdb.client.consuming.resuming import Resumer
from chronosdb.node.controller.lifecycle import HeartbeatSender
from chronosdb.node.partition.delivering import grace
from chronosdb.node.partition.stored.records import Kind
from chronosdb.testing.network import AnyioStream
from tests.node.groups.running_jobs import (
    GRACE_S,
    RECONNECT_S,
    Line,
    crash,
    join,
    publish,
    received,
    standalone,
    start,
)
from tests.support.http_api import Api, ids
from tests.support.in_cluster import cluster
from tests.support.machines import connect_library
from tests.support.one_address import through

MODES = ("shared", "keyed", "fair", "ordered")
GROUP = "/topics/t/groups/g"


@asynccontextmanager
async def changing_leader(clock, how):
    """Yield a client, and a function that gives topic "t" a new leader."""
    if how in {"restart", "crash"}:
        async with standalone(clock) as (node, db):
            yield db, node.restart if how == "restart" else lambda: crash(node)
        return
    async with cluster(clock) as nodes, nodes.library() as db:
        [leader] = (await nodes.topic(partitions=1)).leaders
        others = [name for name in nodes.nodes if name != leader]

        async def silence():
            nodes.hosts.isolate(leader, [*others, "library"])

        async def transfer():
            await db.cluster.transfer(others[0], topic="t")
            with trio.fail_after(30):
                while nodes[leader].view.topics["t"].leaders[0] == leader:
                    await nodes[leader].mode.metadata.changed.wait()

        changes = {
            "transfer": transfer,
            "stop": nodes[leader].stop,
            "kill": nodes[leader].kill,
            "silence": silence,
        }
        yield db, changes[how]
        nodes.hosts.heal()


@pytest.mark.long
@pytest.mark.parametrize("how", ["restart", "crash", "transfer", "stop", "kill", "silence"])
async def test_a_job_keeps_its_lease_and_its_key(clock, how):
    async with changing_leader(clock, how) as (db, change), join(db, "keyed", credits=1) as busy:
        await publish(db, "a1", "a2")
        job = await start(busy)
        async with join(db, "keyed") as idle:
            await change()
            assert await received(idle, GRACE_S + 3) == []
            assert [one.state for one in (await db.story("t", "a1")).groups] == ["running"]
            busy.close()
            await job.ack()
            assert await received(idle, 1) == ["a2"]


@pytest.mark.long
@pytest.mark.parametrize("how", ["crash", "transfer", "kill"])
async def test_requests_during_the_change_take_effect(clock, how):
    async def commit(job):
        async with job.transaction() as tx:
            tx.publish("t", b"", message_id="effect")

    async with changing_leader(clock, how) as (db, change), join(db) as busy:
        await publish(db, *"abcde")
        acked, finished, failed, extended, committed = [await start(busy) for _ in range(5)]
        busy.close()
        async with join(db) as idle:
            finished.ack_nowait()
            await change()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(acked.ack)
                nursery.start_soon(failed.nack, 3600)
                nursery.start_soon(extended.extend, 3600)
                nursery.start_soon(commit, committed)
            assert await received(idle, GRACE_S + 1) == ["effect"]


@pytest.mark.long
async def test_a_job_outlasts_the_absence_of_a_majority(clock):
    async with cluster(clock, ack_timeout_ms=3000) as nodes, nodes.library() as db:
        [leader] = (await nodes.topic(partitions=1)).leaders
        async with join(db) as events:
            await publish(db, "a")
            job = await start(events)
            others = [node for node in nodes.running if node.name != leader]
            for node in others:
                await node.kill()
            await trio.sleep(6)
            for node in others:
                await node.start()
            assert await received(events, GRACE_S) == []
            assert job.attempt == 1
            await job.extend(1)


@pytest.mark.long
@pytest.mark.parametrize(("is_silent", "outage_s"), [(False, 7), (True, 9)])
async def test_an_ack_finds_the_leader_that_delivered_its_event(clock, is_silent, outage_s):
    """The worker has missed the change of leader, and its connections return one by one."""
    streams = []
    unreachable = set()

    async def dial(host, port):
        if host in unreachable:
            await trio.sleep(math.inf if is_silent else 0)
            raise ConnectionRefusedError
        streams.append(await nodes.hosts.at("worker").open_stream(host, port))
        return AnyioStream(streams[-1])

    async with cluster(clock) as nodes, nodes.library() as db:
        former, successor = (await nodes.topic(partitions=2)).leaders
        worker = connect_library(nodes.any, f"{former}:9000", dial, "worker")
        async with worker as own, join(own) as events:
            unreachable.update(nodes.nodes)
            for stream in streams:
                await stream.aclose()
            await db.cluster.transfer(successor, topic="t", partition=0)
            await trio.sleep(outage_s)
            await publish(db, "d")
            unreachable.remove(successor)
            event = await events.receive(30)
            assert event.partition == 0
            with trio.fail_after(0.1):
                await event.ack()


async def test_a_job_outlasts_an_outage_that_is_longer_than_its_lease(clock):
    async with standalone(clock, "a", ack_timeout_ms=2000) as (node, db), join(db) as busy:
        job = await start(busy)
        await node.stop()
        assert await received(busy, 10) == []
        await node.start()
        assert await received(busy, GRACE_S + 1) == []
        await job.nack(3600)


@pytest.mark.parametrize("mode", MODES)
async def test_unstarted_events_follow_as_soon_as_every_member_has_reported(clock, mode):
    async with standalone(clock, "a", "b", "c") as (node, db), join(db, mode) as events:
        await start(events)
        await crash(node)
        await trio.sleep(0.1)
        assert await received(events, 0.5) == ["b", "c"]


@pytest.mark.parametrize(
    ("mode", "meanwhile", "afterwards"),
    [
        ("shared", ["a2", "b1"], ["a1"]),
        ("keyed", ["b1"], ["a1", "a2"]),
        ("fair", ["b1"], ["a1", "a2"]),
        ("ordered", [], ["a1", "a2", "b1"]),
    ],
)
async def test_a_missing_member_delays_only_what_it_may_hold(clock, mode, meanwhile, afterwards):
    async with standalone(clock, "a1") as (node, db), (line := Line(node)).consume(mode) as lost:
        await start(lost)
        line.block()
        await crash(node)
        await publish(db, "a2", "b1")
        async with join(db, mode) as events:
            assert await received(events, GRACE_S - 1) == meanwhile
            assert await received(events, 2) == afterwards


async def test_a_job_that_ended_in_an_outage_is_acked_first(clock):
    async with standalone(clock, "a") as (node, db), join(db) as events:
        job = await start(events)
        await node.crash()
        job.ack_nowait()
        await node.start()
        assert await received(events, GRACE_S + 1) == []
        assert (await db.group("t", "g")).lag == 0


async def test_a_running_retry_keeps_its_count_of_failures(clock):
    async with standalone(clock, "a", max_attempts=2) as (node, db), join(db) as events:
        await (await start(events)).nack(0)
        job = await start(events)
        await crash(node)
        assert await received(events, GRACE_S + 1) == []
        await job.nack(0)
        assert await received(events, 1) == []
        assert len([letter async for letter in db.dlq.list("t")]) == 1


async def test_a_member_that_has_left_is_not_awaited(clock):
    async with standalone(clock, "a") as (node, db):
        async with join(db) as events:
            await start(events)
        await trio.sleep(0.1)
        await crash(node)
        async with join(db) as events:
            assert await received(events, 0.5) == ["a"]


async def test_the_roster_is_rebuilt_from_the_log(clock):
    async with standalone(clock, "a") as (node, db), (line := Line(node)).consume() as lost:
        await start(lost)
        line.block()
        await node.stop()
        node.views.discard()
        await node.start()
        async with join(db) as events:
            assert await received(events, GRACE_S - 1) == []


async def test_deliveries_write_no_records(clock):
    async with standalone(clock) as (node, db), join(db) as events:
        for number in range(20):
            await publish(db, f"a{number}")
            assert await received(events, 2) == [f"a{number}"]
        log = node.partitions()[0]._log
        assert sum(one.kind == Kind.ROSTER for one in log.scan(log.start_lsn, log.end_lsn)) == 2


@pytest.mark.long
@pytest.mark.parametrize("how", ["crash", "transfer"])
async def test_a_resumed_job_counts_against_the_concurrency(clock, how):
    async with changing_leader(clock, how) as (db, change), join(db) as events:
        await db.update_group("t", "g", concurrency=1)
        await publish(db, "a", "b")
        job = await start(events)
        await change()
        await publish(db, "c")
        assert await received(events, GRACE_S + 1) == []
        await job.ack()
        assert await received(events, 2) == ["b", "c"]


@pytest.mark.parametrize("mode", MODES)
async def test_a_reset_connection_keeps_the_job_and_blames_no_event(clock, mode):
    async with (
        standalone(clock, "a", "b") as (node, db),
        (line := Line(node)).consume(mode) as busy,
    ):
        job = await start(busy)
        await line.reset()
        await trio.sleep(1)
        following = await start(busy)
        assert following.message_id == "b"
        assert following.attempt == 1
        assert job.attempt == 1
        await job.nack(3600)
        assert [one.state for one in (await db.story("t", "a")).groups] == ["retrying"]


@pytest.mark.parametrize(
    ("of_node", "of_group", "moved"),
    [(500, None, ["a"]), (20_000, None, []), (500, 20_000, []), (20_000, 500, ["a"])],
)
async def test_reconnect_grace_decides_whether_a_job_outlasts_a_proxys_restart(
    clock, of_node, of_group, moved
):
    async with (
        standalone(clock, "a", reconnect_grace_ms=of_node) as (node, db),
        (line := Line(node)).consume() as busy,
    ):
        if of_group is not None:
            await db.update_group("t", "g", reconnect_grace_ms=of_group)
        await start(busy)
        async with join(db) as idle:
            line.block()
            await line.reset()
            await trio.sleep(8)
            line.unblock()
            assert await received(idle, 25) == moved


@pytest.mark.parametrize(("outage_s", "resets", "every_s"), [(20, 1, 0.1), (0, 10, 1.5)])
async def test_earlier_troubles_do_not_delay_the_reconnect_after_a_reset(
    clock, outage_s, resets, every_s
):
    async with standalone(clock, "a") as (node, db), (line := Line(node)).consume() as busy:
        job = await start(busy)
        await node.stop()
        await trio.sleep(outage_s)
        await node.start()
        await job.extend(60)
        async with join(db) as idle:
            for _ in range(resets):
                await trio.sleep(every_s)
                await line.reset()
            assert await received(idle, 3) == []
            await job.nack(3600)


@pytest.mark.parametrize(("verdict", "state"), [("nack", "retrying"), ("dead_letter", "dead")])
async def test_a_nack_that_is_given_up_during_an_outage_still_counts(clock, verdict, state):
    async with standalone(clock, "a") as (node, db), join(db) as events:
        job = await start(events)
        await node.crash()
        with pytest.raises(ChronosError):
            await (job.nack(3600) if verdict == "nack" else job.dead_letter("bad"))
        await trio.sleep(100)
        await node.start()
        assert await received(events, 20) == []
        assert (await db.story("t", "a")).of("g").state == state


@pytest.mark.long
async def test_a_release_that_a_leader_without_a_majority_refuses_is_repeated(nodes):
    [leader] = (await nodes.topic(partitions=1)).leaders
    others = [node for node in nodes.running if node.name != leader]
    async with nodes.library() as db, join(db) as events:
        await publish(db, "a")
        job = await start(events)
        await job.extend(3600)
        for node in others:
            await node.kill()
        await trio.sleep(5)
        job.release()
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            for node in others:
                nursery.start_soon(node.start)
        assert await received(events, 15) == ["a"]


@pytest.mark.long
async def test_an_event_whose_claim_fails_without_a_majority_is_delivered_again(nodes):
    [leader] = (await nodes.topic(partitions=1)).leaders
    others = [node for node in nodes.running if node.name != leader]
    async with nodes.library() as db, join(db, "fair", max_stall=3600) as events:
        await db.update_group("t", "g", key_rate=1)
        await publish(db, "a")
        await trio.sleep(1)
        for node in others:
            await node.kill()
        await trio.sleep(5)
        assert await received(events, 2) == []
        async with trio.open_nursery() as nursery:
            for node in others:
                nursery.start_soon(node.start)
        assert await received(events, 15) == ["a"]


@pytest.mark.parametrize("patience_s", [1, 60])
async def test_an_ack_that_is_given_up_during_an_outage_still_counts(clock, patience_s):
    async with standalone(clock, "a") as (node, db), join(db) as events:
        job = await start(events)
        await node.crash()
        with trio.move_on_after(patience_s), pytest.raises(ChronosError):
            await job.ack()
        await node.start()
        assert await received(events, 2 * GRACE_S) == []
        assert (await db.story("t", "a")).of("g").state == "acked"


@pytest.mark.long
async def test_a_worker_does_not_start_what_it_is_running(clock):
    async with standalone(clock, *"abc") as (node, _), (line := Line(node)).consume() as events:
        await events.receive(1)
        job = await start(events)
        line.block()
        await line.reset()
        await trio.sleep(RECONNECT_S + 2)
        line.unblock()
        assert await received(events, 40) == ["a", "c"]
        await job.nack(3600)


@pytest.mark.long
async def test_a_late_member_loses_to_the_one_that_has_the_event(clock):
    async with standalone(clock, "a") as (node, db), (line := Line(node)).consume() as late:
        first = await start(late)
        line.block()
        await crash(node)
        async with join(db) as events:
            second = await events.receive(GRACE_S + 1)
            line.unblock()
            with pytest.raises(LeaseLost):
                await first.extend(60)
            await second.extend(60)


async def test_a_lease_from_before_a_reset_is_not_resumed(clock):
    async with standalone(clock, "a") as (node, db), join(db) as events:
        old = await start(events)
        await trio.sleep(0.1)
        await db.reset_group("t", "g", to="earliest", force=True)
        await trio.sleep(0.1)
        await crash(node)
        with pytest.raises(LeaseLost):
            await old.nack(3600)
        assert await received(events, 1) == ["a"]


@pytest.mark.long
async def test_a_reserved_event_does_not_start_after_a_transfer(clock):
    async with changing_leader(clock, "transfer") as (db, change), join(db) as events:
        await publish(db, "a")
        await trio.sleep(0.1)
        [reserved] = await events.poll(reserve=True)
        await change()
        await trio.sleep(1)
        assert not await reserved.start()
        assert await received(events, 1) == ["a"]


async def test_a_withdrawal_waits_only_for_the_reports(clock):
    async with standalone(clock, "a", "b") as (node, db), (line := Line(node)).consume() as events:
        await start(events)
        line.block()
        await crash(node)
        async with node.library(timeout_s=1) as hasty:
            with pytest.raises(Overloaded):
                await hasty.cancel("t", "b", queued=True)
        line.unblock()
        outcomes = [(await db.cancel("t", name, queued=True)).outcome for name in "ab"]
        assert outcomes == ["already_fired", "cancelled"]


async def pull(api, wait=0, **options):
    return (await api.post(f"{GROUP}/pull", wait=wait, **options))["events"]


async def test_a_receipt_resumes_its_lease_after_a_crash(clock):
    async with standalone(clock, "a", "b") as (node, _):
        kept, _ = await pull(api := Api(node), limit=2)
        await crash(node)
        assert await pull(api, 2) == []
        await api.post(f"{GROUP}/extend", 204, receipts=[kept["receipt"]], lease=60)
        assert ids(await pull(api, GRACE_S, limit=2)) == ["b"]
        await api.post(f"{GROUP}/nack", 204, receipts=[kept["receipt"]])


async def test_a_planned_restart_withholds_only_the_pulled_events_for_their_leases(clock):
    async with standalone(clock, "a", "b") as (node, _):
        await pull(api := Api(node))
        await node.restart()
        [other] = await pull(api, limit=2)
        await api.post(f"{GROUP}/ack", 204, receipts=[other["receipt"]])
        assert await pull(api, 25) == []
        assert ids(await pull(api, 10)) == ["a"]


@pytest.mark.parametrize("restarts", [1, 2])
async def test_a_buffered_event_does_not_wait_for_an_http_job(clock, restarts):
    async with standalone(clock, "a", "b") as (node, db):
        await pull(Api(node))
        async with db.consume("t", group="g", mode="shared") as events:
            await trio.sleep(0.1)
            for _ in range(restarts):
                await node.restart()
            assert await received(events, GRACE_S + 1) == ["b"]


async def test_a_missing_member_is_not_awaited_for_the_lease_of_an_http_job(clock):
    async with standalone(clock, "a", "b") as (node, db):
        await pull(Api(node))
        async with (line := Line(node)).consume() as lost:
            await start(lost)
            line.block()
            await node.restart()
            async with join(db) as events:
                assert await received(events, GRACE_S - 1) == []
                assert await received(events, 2) == ["b"]


@pytest.fixture
def unlisted(monkeypatch):
    """Let no HTTP lease fit into a handover. None is listed before an upgrade is finalized, either."""
    monkeypatch.setattr(grace, "PULLED_LEASE_BYTES", 2**40)


@pytest.mark.usefixtures("unlisted")
@pytest.mark.parametrize("silent_s", [2, GRACE_S + 1])
@pytest.mark.parametrize(("verb", "restarts"), [("ack", 1), ("extend", 1), ("extend", 2)])
async def test_a_buffered_event_waits_for_unlisted_leases_only_until_they_are_heard_of(
    clock, verb, restarts, silent_s
):
    async with standalone(clock, "a", "b") as (node, db):
        [job] = await pull(api := Api(node))
        async with db.consume("t", group="g", mode="shared") as events:
            await trio.sleep(0.1)
            for _ in range(restarts):
                await node.restart()
                assert await events.receive(silent_s) is None
            lease = {"lease": 60} if verb == "extend" else {}
            await api.post(f"{GROUP}/{verb}", 204, receipts=[job["receipt"]], **lease)
            assert (await events.receive(1)).message_id == "b"


@pytest.mark.usefixtures("unlisted")
@pytest.mark.parametrize("heard_s", [0, GRACE_S + 2])
@pytest.mark.parametrize("verb", ["ack", "extend"])
async def test_a_missing_member_is_not_awaited_for_an_unlisted_lease(clock, verb, heard_s):
    async with standalone(clock, "a", "b") as (node, db):
        [job] = await pull(api := Api(node))
        async with (line := Line(node)).consume() as lost:
            await start(lost)
            line.block()
            await node.restart()
            async with join(db) as events:
                assert await received(events, heard_s) == []
                lease = {"lease": 60} if verb == "extend" else {}
                await api.post(f"{GROUP}/{verb}", 204, receipts=[job["receipt"]], **lease)
                assert await received(events, max(0, GRACE_S - 1 - heard_s)) == []
                assert await received(events, 2) == ["b"]
                # The HTTP job has kept its lease.
                assert await received(events, 40) == []


@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize("restarts", [1, 2])
async def test_a_backlog_waits_for_no_lease_if_a_restart_follows_a_crash(
    clock, request, restarts, is_listed
):
    if not is_listed:
        request.getfixturevalue("unlisted")
    async with standalone(clock, "a", "b") as (node, _):
        [kept] = await pull(api := Api(node))
        renewal = {"receipts": [kept["receipt"]], "lease": 60}
        await crash(node)
        for _ in range(restarts):
            await api.post(f"{GROUP}/extend", 204, **renewal)
            await node.restart()
        await api.post(f"{GROUP}/extend", 204, **renewal)
        assert ids(await pull(api, GRACE_S + 1, limit=2)) == ["b"]


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
async def test_the_later_attempt_wins(clock, order):
    async with standalone(clock, "a") as (node, _):
        [first] = await pull(api := Api(node))
        await api.post(f"{GROUP}/release", 204, receipts=[first["receipt"]], started=True)
        receipts = [first["receipt"], (await pull(api))[0]["receipt"]]
        await crash(node)
        for index in order:
            body = {"receipts": [receipts[index]], "lease": 60}
            await api.send("POST", f"{GROUP}/extend", json=body)
        await api.post(f"{GROUP}/nack", 409, receipts=receipts[:1])
        await api.post(f"{GROUP}/nack", 204, receipts=receipts[1:])


@pytest.mark.long
async def test_an_ack_that_is_retried_while_the_leader_lacks_its_lease_is_in_time(
    nodes, monkeypatch
):
    await nodes.topic(partitions=1, ack_timeout_ms=300)
    async with nodes.library(timeout_s=30) as db, join(db) as events:
        await publish(db, "a")
        job = await start(events)
        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as patch:
                patch.setattr(HeartbeatSender, "held", False)
                nursery.start_soon(job.ack)
                await trio.sleep(4)
            for node in nodes.running:
                node.mode.replica_manager._lease_changed(True)
            async with nodes.library() as other, join(other) as later:
                assert await received(later, 10) == []


@pytest.mark.long
async def test_a_job_outlasts_an_outage_of_many_ack_timeouts(clock):
    async with standalone(clock, *"abcd") as (node, db), join(db, max_runtime="1h") as busy:
        await start(busy)
        await trio.sleep(20)
        await node.crash()
        await trio.sleep(400)
        await node.start()
        await trio.sleep(20)
        async with join(db) as idle:
            assert sorted(await received(idle, 20)) == [*"bcd"]


@pytest.mark.long
@pytest.mark.parametrize("has_one_address", [False, True])
async def test_a_job_outlasts_a_leader_that_loses_only_its_peers(clock, has_one_address):
    async def dial(host, port):
        return AnyioStream(await nodes.hosts.at("app").open_stream(host, port))

    async with cluster(clock) as nodes:
        [leader] = (await nodes.topic(partitions=1)).leaders
        others = [name for name in nodes.nodes if name != leader]
        client = connect_library(nodes.any, f"{leader}:9000", dial)
        client = through(nodes, leader, *others, silent=True) if has_one_address else client
        async with client as db, join(db) as busy:
            await publish(db, "a")
            job = await start(busy)
            await trio.sleep(20)  # By now, it seldom looks up the leaders.
            nodes.hosts.isolate(leader, others)
            await trio.sleep(3)
            async with through(nodes, *others) as other, join(other) as idle:
                assert await received(idle, GRACE_S + 3) == []
            await job.ack()
        nodes.hosts.heal()


@pytest.mark.long
async def test_a_request_before_the_report_resumes_a_workers_whole_lease(clock, monkeypatch):
    answer = Resumer.answer

    def check_first(resumer, attachment, request):
        attachment.extend(Source(0, request.since_ms), [(0, 1)], 1, 0, started=True)
        answer(resumer, attachment, request)

    async with changing_leader(clock, "restart") as (db, change):
        await publish(db, "a")
        async with join(db, credits=1, max_stall="10m") as busy, await start(busy):
            monkeypatch.setattr(Resumer, "answer", check_first)
            await change()
            await trio.sleep(60)
            outcome = (await db.story("t", "a")).of("g")
            assert outcome.state == "running"
            assert outcome.attempt == 1
