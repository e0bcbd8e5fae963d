"""Running jobs keep their leases through a split, and hold up nothing but their keys (I33)."""

from contextlib import asynccontextmanager

import pytest
import trio

from chronosdb.client import Conflict, LeaseLost, Worker
from chronosdb.client.consuming.runs import encode_runs
from chronosdb.node.broker.standalone_partitions import StandalonePartitions
from chronosdb.wire.messages import Release, Starting, Subscribe
from tests.node.backup.support import drain, source
from tests.node.groups.support import freezable
from tests.node.splitting.support import KEYS, home
from tests.support.fleet import fleet_of
from tests.support.http_api import Api, ids
from tests.support.in_cluster import cluster
from tests.support.in_process import broker
from tests.support.raw_client import COOPERATIVE

#: Of four partitions, these keys belong to the first, the second and the last.
STAYS, MOVES, ALSO_MOVES = (next(key for key in KEYS if home(key, 4) == n) for n in (0, 1, 3))
GROUP = "/topics/t/groups/g"
#: Longer than a grace period.
LONG_S = 7


@asynccontextmanager
async def standalone(clock, **settings):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t", **settings)
        yield node, db


def join(db, mode="keyed", **options):
    return db.consume("t", group="g", mode=mode, **options)


async def publish(db, name, key=MOVES):
    await db.publish("t", b"", message_id=name, key=key)


async def start(db, events, name="job", key=MOVES):
    await publish(db, name, key)
    job = await events.receive(1)
    job.keep_alive()
    return job


async def received(events, within_s):
    found = []
    with trio.move_on_after(within_s):
        async for event in events:
            found.append((event.message_id, event.attempt))
            event.ack_nowait()
    return found


async def split(db, partitions=4):
    with trio.fail_after(3):
        await db.split_topic("t", partitions, max_pause=1)


@pytest.mark.long
async def test_a_job_keeps_its_lease_and_its_key_and_others_go_on(site):
    async with site(topic={"ack_timeout_ms": 2000}) as (_, db), join(db) as events:
        jobs = [await start(db, events, key, key) for key in (STAYS, MOVES)]
        await split(db)
        for key in (STAYS, MOVES, ALSO_MOVES):
            await publish(db, f"{key} next", key)
        assert await received(events, LONG_S) == [(f"{ALSO_MOVES} next", 1)]
        rows = (await db.group("t", "g")).partitions
        assert [(row.leased, row.lag) for row in rows] == [(1, 2), (1, 2), (0, 0), (0, 0)]
        for job in jobs:
            await job.ack()
            assert await received(events, 0.5) == [(f"{job.message_id} next", 1)]
        await trio.sleep(0.5)
        assert (await db.group("t", "g")).lag == 0


@pytest.mark.long
async def test_a_restart_opens_a_partition_once_although_another_asks_it_about_a_job(
    clock, monkeypatch
):
    opened = []
    finish_split = StandalonePartitions._finish_split

    async def open_the_parent_slowly(manager, plan, replica):
        opened.append(plan.identity.partition)
        await trio.sleep(0 if plan.identity.partition else 10)
        await finish_split(manager, plan, replica)

    async with standalone(clock) as (node, db), join(db) as events:
        await start(db, events)
        await split(db)
        await node.crash()
        monkeypatch.setattr(StandalonePartitions, "_finish_split", open_the_parent_slowly)
        await node.start()
        await trio.sleep(30)
        assert sorted(opened) == [0, 1, 2, 3]


@pytest.mark.long
@pytest.mark.parametrize("mode", ["ordered", "fair"])
async def test_a_job_still_counts_for_order_and_limits(clock, mode):
    async with standalone(clock) as (_, db), join(db, mode) as events:
        if mode == "fair":
            await db.update_group("t", "g", key_concurrency=1)
        job = await start(db, events)
        await split(db)
        await publish(db, "next")
        await publish(db, "other", ALSO_MOVES)
        assert await received(events, LONG_S) == [("other", 1)]
        await job.ack()
        assert await received(events, 0.5) == [("next", 1)]


@pytest.mark.long
async def test_a_job_counts_once_against_the_concurrency(clock):
    async with standalone(clock) as (_, db), join(db, "shared") as events:
        await db.update_group("t", "g", concurrency=2)
        await start(db, events)
        await split(db)
        await trio.sleep(2)
        assert await start(db, events, "second", STAYS)
        await publish(db, "third", ALSO_MOVES)
        assert await received(events, 2) == []


@pytest.mark.long
async def test_a_nack_keeps_its_delay_and_its_reason(site):
    async with site() as (_, db), join(db) as events:
        job = await start(db, events)
        await split(db)
        await job.nack(3, "no luck")
        assert await received(events, 2.9) == []
        [outcome] = (await db.story("t", "job", key=MOVES)).groups
        assert [one.reason for one in outcome.failures] == ["no luck"]
        assert await received(events, 0.5) == [("job", 2)]


@pytest.mark.long
@pytest.mark.parametrize("how", ["nack", "dead_letter"])
async def test_a_last_failure_makes_a_dead_letter(clock, how):
    limit = 2 if how == "nack" else 5
    async with standalone(clock, max_attempts=limit) as (_, db), join(db) as events:
        await (await start(db, events)).nack(0)
        job = await events.receive(1)
        await split(db)
        await getattr(job, how)(reason="hopeless")
        assert await received(events, LONG_S) == []
        [letter] = [one async for one in db.dlq.list("t")]
        assert letter.reason == "hopeless"
        assert letter.attempts == 2


@pytest.mark.long
async def test_a_transaction_commits_once_for_events_that_have_parted(site):
    async with site() as (_, db), join(db, "shared") as events:
        for key in (STAYS, MOVES, ALSO_MOVES):
            await publish(db, key, key)
        await trio.sleep(0.5)
        batch = await anext(events.batches())
        assert len(batch) == 3
        async with batch.transaction() as tx:
            await split(db)
            tx.publish("t", b"", message_id="effect", key=MOVES)
        assert await received(events, LONG_S) == [("effect", 1)]
        assert (await db.group("t", "g")).lag == 0


@pytest.mark.long
async def test_a_lease_that_times_out_is_retried_and_commits_nothing(clock):
    async with standalone(clock, ack_timeout_ms=2000) as (_, db), join(db) as events:
        await publish(db, "job")
        job = await events.receive(1)
        await split(db)
        again = await events.receive(LONG_S)
        assert again.partition == 1
        assert again.attempt == 2
        with pytest.raises(LeaseLost):
            async with job.transaction() as tx:
                tx.publish("t", b"", message_id="effect")


@pytest.mark.long
async def test_an_erased_job_may_end_but_commits_nothing(site):
    async with site() as (_, db), join(db, "shared") as events:
        failing = await start(db, events, "failing")
        committing = await start(db, events, "committing")
        await split(db)
        await db.erase("t", key=MOVES)
        await failing.extend(1)
        await failing.nack(0)
        with pytest.raises(LeaseLost):
            async with committing.transaction() as tx:
                tx.publish("t", b"", message_id="effect")
        assert await received(events, 1) == []


@pytest.mark.long
async def test_an_ack_counts_after_its_lease_has_ended(site):
    topic = {"ack_timeout_ms": 1000, "backoff_ms": 60_000, "backoff_max_ms": 60_000}
    async with site(topic=topic) as (_, db), join(db) as events:
        await publish(db, "job", ALSO_MOVES)
        job = await events.receive(1)
        await trio.sleep(3)
        await split(db, 2)
        await split(db, 4)
        assert (await db.group("t", "g")).lag == 1
        await job.ack()
        assert (await db.group("t", "g")).lag == 0


@pytest.mark.long
async def test_a_late_ack_spares_the_event_at_its_position_in_an_older_copy(site):
    topic = {"ack_timeout_ms": 1000, "backoff_ms": 60_000, "backoff_max_ms": 60_000}
    async with site(topic=topic) as (_, db), join(db) as events:
        await split(db, 2)
        await publish(db, "job", next(key for key in KEYS if home(key, 4) == 2))
        job = await events.receive(1)
        await publish(db, "other")
        assert (await events.receive(1)).position == job.position
        await trio.sleep(3)
        await split(db, 4)
        await job.ack()
        assert [one.lag for one in (await db.group("t", "g")).partitions] == [0, 1, 0, 0]


@pytest.mark.long
async def test_a_late_ack_of_a_range_is_passed_on_only_as_far_as_the_logs_agree(site):
    topic = {"ack_timeout_ms": 1000, "backoff_ms": 60_000, "backoff_max_ms": 60_000}
    async with site(topic=topic) as (_, db), join(db, "shared") as events:
        await publish(db, "before")
        before = await events.receive(1)
        await trio.sleep(3)
        await split(db, 2)
        await publish(db, "after", STAYS)
        after = await events.receive(1)
        await publish(db, "other")
        assert (await events.receive(1)).position == after.position == before.position + 1
        before.ack_nowait()
        await after.ack()
        await trio.sleep(0.5)
        assert (await db.group("t", "g")).lag == 1


@pytest.mark.long
async def test_a_client_that_cannot_resume_its_lease_is_waited_for(clock):
    async with standalone(clock) as (node, db):
        old = await node.connect()
        await old.subscribe()
        await publish(db, "job")
        job = await old.next_event()
        await db.split_topic("t", 4, wait=False)
        await trio.sleep(3)
        assert (await db.split_status("t")).phase == "draining"
        await old.ack(job)
        await split(db)


@pytest.mark.long
async def test_the_job_of_a_worker_that_leaves_goes_to_another(site):
    async with site() as (_, db):
        async with join(db) as events:
            await start(db, events)
            await split(db)
            await publish(db, "next")
        async with join(db) as events:
            assert await received(events, 1) == [("job", 2), ("next", 1)]


@pytest.mark.long
async def test_buffered_events_follow_at_once_and_use_no_attempt(site):
    async with site() as (_, db), join(db, "shared") as events:
        await start(db, events)
        await publish(db, "buffered")
        await split(db)
        assert await received(events, 0.5) == [("buffered", 1)]


@pytest.mark.long
async def test_verdicts_while_the_log_is_sealed_count(site):
    async def settle(job, number):
        await trio.sleep(0.01 * number)
        await (job.ack() if number % 2 else job.dead_letter("hopeless"))

    async with site() as (_, db), join(db, "shared") as events:
        jobs = [await start(db, events, str(number)) for number in range(60)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(split, db)
            for number, job in enumerate(jobs):
                nursery.start_soon(settle, job, number)
        assert await received(events, LONG_S) == []
        assert len([one async for one in db.dlq.list("t")]) == len(jobs) // 2


@pytest.mark.long
async def test_a_pulled_event_keeps_a_lease_that_was_extended(site):
    async with site(topic={"ack_timeout_ms": 2000}) as (nodes, db):
        api = Api(*nodes)
        await publish(db, "job")
        await publish(db, "next")
        [job] = (await api.post(f"{GROUP}/pull", mode="keyed", wait=1))["events"]
        await api.post(f"{GROUP}/extend", 204, receipts=[job["receipt"]], lease=20)
        await split(db)
        assert (await api.post(f"{GROUP}/pull", wait=LONG_S))["events"] == []
        await api.post(f"{GROUP}/nack", 204, receipts=[job["receipt"]], delay=0)
        [again] = (await api.post(f"{GROUP}/pull", wait=1))["events"]
        await api.post(f"{GROUP}/ack", 204, receipts=[again["receipt"]])
        assert ids([again, *(await api.post(f"{GROUP}/pull", wait=1))["events"]]) == ["job", "next"]


@pytest.mark.long
async def test_long_leases_outlast_a_restart_a_split_and_another_restart(clock):
    async with standalone(clock) as (node, db):
        api = Api(node)
        for name in "abcdef":
            await db.publish("t", b"", message_id=name, key=name)
        jobs = (await api.post(f"{GROUP}/pull", limit=6, wait=1))["events"]
        receipts = [job["receipt"] for job in jobs]
        await api.post(f"{GROUP}/extend", 204, receipts=receipts, lease=200)
        await node.restart()
        await trio.sleep(30)  # After a restart, a split waits for an ack timeout.
        await split(db)
        await node.restart()
        assert (await api.post(f"{GROUP}/pull", wait=50))["events"] == []
        await api.post(f"{GROUP}/nack", 204, receipts=receipts)


@pytest.mark.long
async def test_the_lease_of_a_dead_http_worker_ends_at_its_deadline_after_a_split(clock):
    async with standalone(clock) as (node, db):
        api = Api(node)
        for name in "abcdef":
            await db.publish("t", b"", message_id=name, key=name)
        kept, *_ = (await api.post(f"{GROUP}/pull", limit=6, wait=1))["events"]
        end_s = trio.current_time() + 30
        await api.post(f"{GROUP}/extend", 204, receipts=[kept["receipt"]], lease=200)
        await split(db)
        await trio.sleep_until(end_s - 1)
        assert (await api.post(f"{GROUP}/pull"))["events"] == []
        await trio.sleep(3)
        assert sorted(ids((await api.post(f"{GROUP}/pull", limit=6))["events"])) == list("bcdef")


@pytest.mark.long
@pytest.mark.parametrize("how", ["crash", "rebuild"])
async def test_a_loan_outlasts_a_restart(clock, how):
    async with standalone(clock) as (node, db), join(db) as events:
        job = await start(db, events)
        await split(db)
        await publish(db, "next")
        await (node.crash() if how == "crash" else node.stop())
        if how == "rebuild":
            node.views.discard()
        await node.start()
        assert await received(events, LONG_S) == []
        await job.ack()
        assert await received(events, 0.5) == [("next", 1)]


@pytest.mark.long
async def test_an_ack_reaches_a_partition_that_had_no_leader_then(clock):
    async with cluster(clock) as nodes, nodes.library(timeout_s=30) as db:
        await nodes.topic(partitions=1)
        async with join(db) as events:
            job = await start(db, events)
            await split(db)
            await publish(db, "next")
            parent, lender, _ = nodes.nodes
            await db.cluster.transfer(parent, topic="t", partition=0)
            await db.cluster.transfer(lender, topic="t", partition=1)
            await trio.sleep(1)
            await nodes[lender].kill()
            await job.ack()
            await nodes[parent].kill()
            await nodes[parent].start()
            assert await received(events, 15) == [("next", 1)]


@pytest.mark.long
async def test_a_second_split_waits_for_the_jobs_of_the_first_and_holds_nothing(clock):
    async with standalone(clock) as (_, db), join(db) as events:
        job = await start(db, events, key=ALSO_MOVES)
        await split(db, 2)
        await db.split_topic("t", 4, max_pause=1, wait=False)
        await publish(db, "other")
        assert await received(events, 3) == [("other", 1)]
        assert "since the last split" in (await db.split_status("t")).detail
        await job.ack()
        await split(db)
        assert await received(events, 1) == []


@pytest.mark.long
async def test_a_backup_never_has_a_jobs_ack_without_its_effects(clock):
    async def commit():
        async with job.transaction() as tx:
            tx.publish("t", b"", message_id="effect", key=STAYS)
        events.close()
        await trio.sleep(1)

    async with source(clock, partitions=1) as (_, db, vault), join(db, "ordered") as events:
        job = await start(db, events)
        await split(db, 2)
        await vault.create(db, before=("describe", 2, commit))
    async with vault.restored() as db:
        assert await drain(db) == ["effect"]


async def test_a_max_pause_that_is_too_short_for_resuming_gives_the_split_up(clock):
    async with standalone(clock) as (_, db), join(db) as events:
        await start(db, events)
        with pytest.raises(Conflict, match="longer max_pause"):
            await db.split_topic("t", 2, max_pause=0.1)


@pytest.mark.long
async def test_a_connected_worker_that_cannot_answer_keeps_its_job(clock):
    async with standalone(clock) as (node, db):
        blocked = await node.connect()
        options = COOPERATIVE | {"slots": 0, "holds_nothing": True}
        request = Subscribe(0, 1, "t", "g", "keyed", "earliest", 1, "blocked", **options)
        await blocked.call(request.numbered)  # It is asked for its leases, and never answers.
        await publish(db, "job")
        await blocked.next_event()
        await split(db)
        async with join(db) as events:
            assert await received(events, LONG_S) == []
            await blocked.close()
            assert await received(events, 2) == [("job", 1)]


def worker_that_hangs_in(*names):
    worker = Worker()

    @worker.handler("t", group="g", mode="shared", concurrency=4)
    async def handle(event):
        if event.message_id in names:
            await trio.sleep_forever()

    return lambda db: worker.run(db, signals=False)


@pytest.mark.long
@pytest.mark.parametrize("key", [STAYS, MOVES], ids=["stays", "moves"])
async def test_a_frozen_worker_keeps_its_job_and_loses_what_it_has_not_started(clock, key):
    async with (
        standalone(clock, ack_timeout_ms=4000) as (node, db),
        freezable(node, worker_that_hangs_in("running")) as process,
    ):
        await publish(db, "running", key)
        await trio.sleep(0.1)
        process.stop()
        await publish(db, "buffered", key)
        await trio.sleep(0.1)
        await split(db)
        async with join(db, "shared") as events:
            assert await received(events, 20) == [("buffered", 1)]


@pytest.mark.long
@pytest.mark.parametrize("key", [STAYS, MOVES], ids=["stays", "moves"])
async def test_a_frozen_worker_keeps_a_job_that_another_frozen_one_had_handed_back(clock, key):
    async with standalone(clock, ack_timeout_ms=4000) as (node, db):
        first = await node.connect()
        second = await node.connect()
        await subscribe_as_a_worker(first, "first")
        for name in "running", "handed back":
            await publish(db, name, key)
            await first.next_event()
        await first.post(Starting(1, 0, 1))
        await first.call(Release, 1, 0, encode_runs([(1, 2)]), 1, "unstarted")
        await subscribe_as_a_worker(second, "second")
        await second.next_event()
        await second.post(Starting(1, 0, 1))
        await split(db)
        async with join(db, "shared") as events:
            assert await received(events, 20) == []


async def subscribe_as_a_worker(client, member):
    options = COOPERATIVE | {"holds_nothing": True, "stall_ms": 600_000}
    request = Subscribe(0, 1, "t", "g", "shared", "earliest", 2, member, slots=2, **options)
    await client.call(request.numbered)


@pytest.mark.long
@pytest.mark.parametrize("is_early", [True, False])
async def test_a_stop_holds_through_a_split(site, is_early):
    async with site() as (_, db), join(db) as events:
        job = await start(db, events)
        if is_early:
            await db.cancel("t", "job", running=True)
        await split(db)
        await publish(db, "next")
        assert (await db.cancel("t", "job", running=True)).outcome == "partly_cancelled"
        assert await job.wait_for_stop(1)
        assert await received(events, LONG_S) == []
        with pytest.raises(LeaseLost):
            async with job.transaction() as tx:
                tx.publish("t", b"", message_id="effect")
        assert await received(events, 3) == [("next", 1)]
        assert (await db.story("t", "job")).of("g").state == "stopped"


@pytest.mark.long
async def test_the_stop_of_a_moved_job_outlasts_a_crash(clock):
    async with standalone(clock, max_attempts=1) as (node, db), join(db) as events:
        job = await start(db, events)
        await split(db)
        await db.cancel("t", "job", running=True)
        await node.crash()
        await node.start()
        await publish(db, "next")
        assert await received(events, LONG_S) == []
        await job.nack()
        assert await received(events, 3) == [("next", 1)]
        assert [letter async for letter in db.dlq.list("t")] == []


@pytest.mark.long
@pytest.mark.parametrize("workers", [2, 3, 4])
async def test_an_ordered_group_goes_on_in_the_partition_that_a_running_job_has_left(
    clock, workers
):
    async with standalone(clock) as (node, db), fleet_of(node) as fleet:
        for _ in range(workers):
            await fleet.add(mode="ordered", concurrency=2)
        await trio.sleep(1)
        await db.publish("t", "60", message_id="long", key=MOVES)
        await trio.sleep(1)
        await split(db, 2)
        await db.publish("t", "0", message_id="short", key=STAYS)
        await trio.sleep(2)
        assert "short" in fleet.starts
