"""Erasing a key hides its events at once, and later removes their bytes from every replica."""

from contextlib import asynccontextmanager
from functools import partial
from random import Random

import numpy as np
import pytest
import trio

from chronosdb.client import (
    Conflict,
    EraseResult,
    Event,
    LeaseLost,
    NotFound,
    Overloaded,
)
from chronosdb.node.broker.opener import PartitionOpener
from chronosdb.node.broker.router import Router
from chronosdb.node.fired import erasure
from chronosdb.node.fired.withdrawing import Withdrawer
from chronosdb.node.partition.erasing import blanking, remover
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import ReportRemoval
from chronosdb.wire.messages import Subscribe
from tests.node.backup.support import source
from tests.node.fired.support import CANARY, finished, holders
from tests.node.partition.support import DAY_MS, HOW, NODE, SHORT, first_offset
from tests.node.scrub.support import SCRUB, segments
from tests.support.http_api import Api, everywhere
from tests.support.in_cluster import cluster
from tests.support.in_process import START_MS, broker
from tests.support.raw_client import COOPERATIVE
from tests.support.waiting import until

FAR_MS = START_MS + 1000 * DAY_MS
SOON = {"erasure_delay_ms": 5000, **NODE}


async def fill(db, **settings):
    """Give each of two keys a fired and a pending event."""
    await db.create_topic("t", **settings)
    for key, secret in (("gone", CANARY), ("kept", b"other")):
        content = {"key": key, "meta": {"to": secret.decode()}}
        await db.publish("t", secret, message_id=f"{key}-now", **content)
        await db.publish("t", secret, message_id=f"{key}-far", at=FAR_MS, **content)


@asynccontextmanager
async def filled(clock, topic=None, **settings):
    async with broker(clock, **SOON | settings) as node, node.library() as db:
        await fill(db, **topic or {})
        yield node, db


async def replayed(db, topic="t", **options):
    return {e.message_id: e.payload async for e in db.replay(topic, **options)}


async def consumed(db, group="g", **options):
    got = []
    async with db.consume("t", group=group, **options) as events:
        with trio.move_on_after(3):
            async for event in events:
                got.append(event.message_id)
                await event.ack()
    return got


KEPT = {"kept-now": b"other", "kept-far": b"other"}


async def test_no_reader_gets_an_erased_event(autojump_clock):
    async with filled(autojump_clock, erasure_delay_ms=DAY_MS) as (_, db):
        assert await db.erase("t", key="gone") == EraseResult(2, 1, 0)
        assert await db.get("t", "gone-now") is await db.story("t", "gone-now") is None
        assert [e.message_id async for e in db.pending("t")] == ["kept-far"]
        for by in ("offset", "scheduled"):
            assert await replayed(db, by=by) == KEPT
        with trio.fail_after(5):
            assert await replayed(db, key="gone") == {}
        for mode in ("shared", "keyed"):
            assert await consumed(db, mode, mode=mode) == ["kept-now"]
            assert (await db.group("t", mode)).lag == 0


async def test_a_dry_run_and_a_repeat_change_nothing(autojump_clock):
    async with filled(autojump_clock) as (_, db):
        assert await db.erase("t", key="gone", dry_run=True) == EraseResult(2, 1, 0)
        assert len(await replayed(db)) == 4
        await db.erase("t", key="gone")
        assert await db.erase("t", key="gone") == EraseResult(0, 0, 0)
        with pytest.raises(NotFound):
            await db.erase("missing", key="gone")


async def test_the_key_can_be_used_again_but_its_reserved_ids_cannot(autojump_clock):
    async with filled(autojump_clock) as (_, db):
        await db.erase("t", key="gone")
        with pytest.raises(Conflict):
            await db.publish(
                "t", CANARY, message_id="gone-now", key="gone", meta={"to": CANARY.decode()}
            )
        await db.publish("t", b"back", message_id="new", key="gone")
        await finished(db)
        assert await replayed(db, key="gone") == {"new": b"back"}


@pytest.mark.long
@HOW
async def test_the_bytes_leave_after_the_delay_and_nothing_else_changes(autojump_clock, how):
    async with filled(autojump_clock) as (node, db):
        before = [(e.offset, e.position) async for e in db.replay("t", by="fired", key="kept")]
        await db.erase("t", key="gone")
        await trio.sleep(3)
        assert holders(node)
        assert (await db.erasure_status("t")).waiting == 1
        for _ in range(2):
            await (node.crash() if how == "crash" else node.stop())
            if how == "views deleted":
                node.views.discard()
            await node.start()
            assert await replayed(db) == KEPT
            await trio.sleep(4)
            assert (await db.erasure_status("t")).done
            assert not holders(node)
        assert [(e.offset, e.position) async for e in db.replay("t", by="fired")] == before


async def test_the_bytes_leave_the_journal_and_the_index_files(autojump_clock):
    async with filled(autojump_clock, erasure_delay_ms=0) as (node, db):
        rng = Random(0)
        for n in range(60):
            secret, key = (CANARY, "gone") if n % 3 == 0 else (b"y" * 300, "kept")
            await db.publish("t", secret, key=key, at=FAR_MS + rng.randrange(1000))
        await trio.sleep(1)
        assert {"journal", "events"} <= {
            part for path in holders(node) for part in path.replace(".", "/").split("/")
        }
        await db.erase("t", key="gone")
        await finished(db)
        assert not holders(node)
        await node.crash()
        await node.start()
        assert not holders(node)
        assert len([e async for e in db.pending("t")]) == 41


async def test_dead_letters_and_the_text_of_failures_are_erased(autojump_clock):
    async with filled(autojump_clock, {"max_attempts": 2}) as (node, db):
        async with db.consume("t", group="g") as events:
            for _ in range(4):
                event = await anext(events)
                await event.nack(delay=0, error=KeyError(event.payload), reason=str(event.payload))
        await trio.sleep(1)
        assert await db.erase("t", key="gone") == EraseResult(2, 1, 1)
        assert [letter.message_id async for letter in db.dlq.list("t")] == ["kept-now"]
        await finished(db)
        assert not holders(node)
        assert "other" in (await db.story("t", "kept-now")).of("g").failures[0].reason


async def test_an_event_that_fails_after_its_erasure_leaves_no_dead_letter(autojump_clock):
    async with filled(autojump_clock, {"max_attempts": 1}) as (_, db):
        async with db.consume("t", group="g") as events:
            first = await anext(events)
            second = await anext(events)
            await db.erase("t", key="gone")
            await first.nack()
            await second.ack()
            await trio.sleep(1)
        assert [letter async for letter in db.dlq.list("t")] == []
        assert (await db.group("t", "g")).lag == 0


async def test_a_topics_first_dead_letter_during_an_erasure_is_erased(autojump_clock, monkeypatch):
    erase = Withdrawer.erase
    async with filled(autojump_clock, {"max_attempts": 1}) as (_, db):
        async with db.consume("t", group="g") as events:
            event = await anext(events)

            async def after_a_failure(*arguments):
                monkeypatch.setattr(Withdrawer, "erase", erase)
                await event.nack()
                await trio.sleep(0.3)
                await erase(*arguments)

            monkeypatch.setattr(Withdrawer, "erase", after_a_failure)
            assert await db.erase("t", key="gone") == EraseResult(2, 1, 1)
        assert await replayed(db, "t.dlq") == {}


async def test_a_dead_letter_that_is_on_its_way_is_erased(autojump_clock, monkeypatch):
    publish = Router.publish

    async def slowly(*arguments):
        await trio.sleep(2)
        return await publish(*arguments)

    async with filled(autojump_clock, {"max_attempts": 1}) as (_, db):
        monkeypatch.setattr(Router, "publish", slowly)
        async with db.consume("t", group="g") as events:
            await (await anext(events)).nack()
            await trio.sleep(0.5)
            await db.erase("t", key="gone")
        await trio.sleep(3)
        assert await replayed(db, "t.dlq") == {}


async def test_copies_in_the_logs_of_transactions_are_erased(autojump_clock):
    async with filled(autojump_clock) as (node, db):
        async with db.transaction() as tx:
            tx.publish("t", CANARY, message_id="relayed", key="gone")
            tx.publish("t", b"relayed too", message_id="other", key="kept")
        await trio.sleep(1)
        assert (await db.erase("t", key="gone")).events == 3
        assert (await db.erasure_status("t")).waiting == 2
        await finished(db)
        assert not holders(node)
        assert len(holders(node, data=b"relayed too")) >= 2


@pytest.mark.long
@pytest.mark.parametrize("erased_after_days", [0, 8])
async def test_copies_that_retention_made_or_makes_are_erased(autojump_clock, erased_after_days):
    settings = {"erasure_delay_ms": 5 * DAY_MS}
    async with filled(autojump_clock, SHORT | {"retention_ms": 2 * DAY_MS}, **settings) as (
        node,
        db,
    ):
        for day in range(erased_after_days + 7):
            if day == erased_after_days:
                await db.erase("t", key="gone")
            await db.publish("t", b"x" * 3000)
            await node.advance(DAY_MS)
            await trio.sleep(2)
            assert day < erased_after_days + 5 or not holders(node)
        assert [e.payload async for e in db.pending("t")] == [b"other"]


async def test_a_copy_that_retention_keeps_is_erased(autojump_clock):
    async with filled(autojump_clock, SHORT) as (node, db):
        for _ in range(6):
            await db.publish("t", b"x" * 3000)
            await node.advance(DAY_MS)
            await trio.sleep(2)
        assert first_offset(node) > 3
        assert holders(node)
        assert await db.erase("t", key="gone") == EraseResult(1, 1, 0)
        await finished(db)
        assert not holders(node)


async def test_a_key_with_many_events_takes_several_requests(autojump_clock, monkeypatch):
    monkeypatch.setattr(erasure, "_PAGE_EVENTS", 3)
    async with filled(autojump_clock, {"partitions": 3}) as (_, db):
        await db.publish_many("t", [Event(payload=CANARY, key="gone") for _ in range(10)])
        monkeypatch.setattr(erasure, "_verified", _slowly(erasure._verified))
        assert await db.erase("t", key="gone", dry_run=True) == EraseResult(12, 1, 0)
        assert await db.erase("t", key="gone") == EraseResult(12, 1, 0)


@pytest.mark.soak
async def test_a_key_with_more_failures_than_a_record_holds_is_erased(autojump_clock):
    async with broker(autojump_clock, **SOON) as node, node.library() as db:
        await db.create_topic("t", max_attempts=100)
        for _ in range(200):
            await db.publish("t", CANARY, key="gone")
        async with db.consume("t", group="g", mode="shared") as events:
            for _ in range(2000):
                await (await anext(events)).nack(1, CANARY.decode())
        assert (await db.erase("t", key="gone")).events == 200
        await finished(db)
        assert not holders(node)


def _slowly(function):
    async def slow(*args):
        await trio.sleep(0.6)
        return await function(*args)

    return slow


async def test_a_full_disk_delays_the_removal_and_says_so(autojump_clock, caplog):
    async with filled(autojump_clock) as (node, db):
        node.leave_free(30 * 1024 * 1024)
        await db.erase("t", key="gone")
        await trio.sleep(30)
        assert await replayed(db) == KEPT
        assert not (await db.erasure_status("t")).done
        assert "cannot remove erased events from the disk" in caplog.text
        node.leave_free(1 << 30)
        await finished(db)
        assert not holders(node)


@pytest.mark.long
async def test_a_replica_that_was_away_removes_the_bytes_when_it_returns(autojump_clock):
    async with cluster(autojump_clock, **SOON) as nodes, nodes.library() as db:
        await fill(db)
        await trio.sleep(1)
        away = nodes[(await nodes.wait_for_leaders()).leaders[0]]
        await away.kill()
        await db.erase("t", key="gone")
        await trio.sleep(8)
        [waiting] = (await db.erasure_status("t")).replicas
        assert waiting.node == away.name
        assert waiting.is_open is False
        assert not holders(*nodes.running)
        assert holders(away)
        await away.start()
        await finished(db)
        assert not holders(*nodes.running)
        assert await replayed(db) == KEPT


@pytest.mark.long
@pytest.mark.parametrize("removal_s", [0, 10])
async def test_an_erasure_waits_for_a_node_whose_replica_has_moved_away(
    autojump_clock, monkeypatch, removal_s
):
    remove = PartitionOpener.remove

    async def slow_remove(*arguments):
        await trio.sleep(removal_s)
        await remove(*arguments)

    monkeypatch.setattr(PartitionOpener, "remove", slow_remove)
    async with cluster(autojump_clock, erasure_delay_ms=0) as nodes, nodes.library() as db:
        await fill(db, replication=2)
        former = nodes[(await nodes.wait_for_leaders()).leaders[0]]
        assert any("journal" in path for path in holders(former))
        while await db.cluster.drain(former.name):  # noqa: ASYNC110
            await trio.sleep(0.5)
        await db.erase("t", key="gone")
        await finished(db)
        assert not holders(*nodes.running)


@pytest.mark.long
async def test_an_erasure_is_not_done_while_a_live_node_fails_to_report(
    autojump_clock, monkeypatch
):
    request = Fanout.request

    async def failing(fanout, node, message, *arguments, **options):
        if node == other and isinstance(message, ReportRemoval):
            raise Overloaded("busy")
        return await request(fanout, node, message, *arguments, **options)

    async with cluster(autojump_clock, erasure_delay_ms=0) as nodes, nodes.library() as db:
        await fill(db, replication=2)
        [other] = set(nodes.nodes).difference((await nodes.wait_for_leaders()).replicas[0])
        await db.erase("t", key="gone")
        await finished(db)
        monkeypatch.setattr(Fanout, "request", failing)
        assert other in {one.node for one in (await db.erasure_status("t")).replicas}


@pytest.mark.long
async def test_a_repair_from_a_replica_that_is_not_done_is_erased_again(autojump_clock):
    async with cluster(autojump_clock, **SCRUB | {"erasure_delay_ms": DAY_MS}) as nodes:
        eager = nodes["n1"]
        await eager.stop()
        eager.settings["erasure_delay_ms"] = 0
        await eager.start()
        async with nodes.library() as db:
            await fill(db)
            await db.erase("t", key="gone")
            await until(lambda: not holders(eager))
            path = segments(eager)[0]
            at = eager.disk.read_file(path).index(b"gone-now")
            eager.disk.flip_bit(path, at)
            await until(lambda: b"gone-now" in eager.disk.read_file(path)[at : at + 8])
            await until(lambda: not holders(eager))


@pytest.mark.parametrize("is_done", [False, True])
async def test_a_restored_backup_keeps_the_erasure(autojump_clock, is_done):
    async with source(autojump_clock, 1, **SOON) as (_, db, vault):
        await fill(db)
        await vault.create(db)
        await db.erase("t", key="gone")
        if is_done:
            await finished(db)
        await vault.create(db)
    async with vault.restored() as db:
        assert await replayed(db) == KEPT
        assert await consumed(db) == ["kept-now"]


@pytest.mark.long
async def test_a_backup_of_a_rewritten_log_lacks_the_bytes(autojump_clock):
    async with source(autojump_clock, 1, **SOON) as (_, db, vault):
        await fill(db)
        await db.erase("t", key="gone")
        await finished(db)
        await vault.create(db)
    assert not holders(vault)
    async with vault.restored() as db:
        assert await replayed(db) == KEPT


@pytest.mark.long
@everywhere
async def test_erasure_over_http(autojump_clock, start):
    async with start(autojump_clock) as (api, _):
        await api.call("POST", "/topics/t/events", payload="secret", key="gone", after=60)
        await api.call("POST", "/topics/t/erase", 400)
        for dry_run in (True, False):
            done = await api.call("POST", "/topics/t/erase", key="gone", dry_run=dry_run)
            assert done["events"] == 1
            assert done["pending"] == 1
            assert done["more"] is False
        status = await api.call("GET", "/topics/t/erasure")
        assert status["done"] is False
        assert status["replicas"][0]["topic"] == "t"


@pytest.mark.parametrize("seed", [pytest.param(n, marks=pytest.mark.soak) for n in range(3)])
async def test_erasures_among_crashes(autojump_clock, seed):
    await erase_among_crashes(autojump_clock, seed)


async def erase_among_crashes(clock, seed):
    """Publish and erase while nodes lose power; then compare every replica with a model."""
    rng = Random(seed)
    live = {}
    erased = []
    settings = NODE | {"erasure_delay_ms": rng.choice([0, 500, 3000])}
    async with cluster(clock, seed=seed, **settings) as nodes, nodes.library(timeout_s=60) as db:
        await db.create_topic("t", 2)

        async def crash():
            for _ in range(3):
                await trio.sleep(rng.random() * 3)
                node = rng.choice(nodes.running)
                await node.kill()
                if rng.random() < 0.3:
                    node.views.discard()
                await trio.sleep(rng.random() * 2)
                await node.start()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash)
            for n in range(60):
                key = f"k{rng.randrange(6)}"
                payload = b"<%d>" % n + b"x" * rng.randrange(900)
                at = nodes.any.now_ms + rng.choice([0, 700, DAY_MS])
                await db.publish("t", payload, message_id=f"e{n}", key=key, at=at)
                live[f"e{n}"] = key, payload
                if rng.random() < 0.12:
                    await db.erase("t", key=key)
                    erased += [live.pop(one)[1] for one in list(live) if live[one][0] == key]
                    assert await replayed(db, key=key) == {}
                await trio.sleep(rng.random() * 0.3)
        await finished(db)
        for payload in erased:
            assert not holders(*nodes.running, data=payload[: payload.index(b">") + 1] + b"x")
        for node in nodes.running:
            await node.kill()
            assert await replayed(db) == {one: payload for one, (_, payload) in live.items()}
            await node.start()


async def test_erasing_again_removes_what_an_earlier_version_left(autojump_clock, monkeypatch):
    async def leave_deliveries(*_):
        await trio.lowlevel.checkpoint()

    async with filled(autojump_clock) as (node, db):
        async with db.consume("t", group="g", mode="keyed") as events:
            await (await anext(events)).nack("1d", error=LookupError(CANARY.decode()))
        with monkeypatch.context() as older:
            older.setattr(blanking, "_without_text", lambda _note: None)
            older.setattr(Withdrawer, "erase", leave_deliveries)
            await db.erase("t", key="gone")
            await finished(db)
        assert holders(node)
        assert await db.erase("t", key="gone") == EraseResult(0, 0, 0)
        await finished(db)
        assert not holders(node)
        await db.publish("t", b"", message_id="back", key="gone")
        assert await consumed(db, mode="keyed") == ["kept-now", "back"]


async def test_a_running_handler_of_an_erased_event_commits_no_effects(autojump_clock):
    async with filled(autojump_clock) as (_, db), db.consume("t", group="g") as events:
        event = await anext(events)
        await db.erase("t", key="gone")
        await event.extend(60)
        with pytest.raises(LeaseLost):
            async with event.transaction() as tx:
                tx.publish("t", event.payload, key="gone")
        assert await replayed(db) == KEPT


@pytest.mark.long
async def test_an_erasure_keeps_the_other_keys_in_a_saved_tail(autojump_clock):
    async with cluster(autojump_clock, **SOON) as nodes, nodes.library() as db:
        await db.create_topic("t")
        old = nodes[(await nodes.wait_for_leaders()).leaders[0]]
        await db.publish("t", b"")
        nodes.hosts.isolate(old.name, list(nodes.nodes))
        events = [
            {"key": "gone", "payload": CANARY.decode()},
            {"key": "kept", "payload": "a rarity"},
        ]
        with trio.move_on_after(0.2):
            await Api(old).post("/topics/t/batch", events=events)
        await old.kill()
        nodes.hosts.heal()
        await db.erase("t", key="gone")
        await old.start()
        await finished(db)
        assert not holders(old)
        [path] = holders(old, data=b"a rarity")
        assert ".tail-" in path


async def test_an_erasure_during_the_removal_of_another_is_removed_too(autojump_clock, monkeypatch):
    init = remover.Remover.__init__
    began = trio.Event()
    go_on = trio.Event()

    def with_slow_checkpoint(*args, save, **kwargs):
        async def wait_and_save():
            began.set()
            await go_on.wait()
            await save()

        init(*args, save=wait_and_save, **kwargs)

    monkeypatch.setattr(remover.Remover, "__init__", with_slow_checkpoint)
    async with filled(autojump_clock) as (node, db):
        await db.erase("t", key="gone")
        await began.wait()
        await db.publish("t", CANARY, key="later")
        await db.erase("t", key="later")
        go_on.set()
        await finished(db)
        assert holders(node) == []


async def test_an_erased_event_in_the_cache_is_hidden(autojump_clock):
    async with filled(autojump_clock, erasure_delay_ms=DAY_MS) as (node, db):
        events = node.node.mode.partition_manager.open_partitions()[0].events
        cached = events.cached.slices([0])
        assert CANARY in bytes(cached[0].stored.batch.blob)
        await db.erase("t", key="gone")
        [shown] = events.shown(np.array([0]), cached)
        assert CANARY not in bytes(shown.stored.batch.blob)


@pytest.mark.parametrize("via", ["client", "http"])
@pytest.mark.parametrize("lost", range(3))
async def test_an_erasure_reports_its_events_although_a_response_is_lost(
    clock, monkeypatch, via, lost
):
    write = erasure._write
    responses = iter(range(100))

    async def write_and_lose_response(*arguments):
        counts = await write(*arguments)
        await trio.sleep(0.6)  # The erasure takes several requests.
        if next(responses) == lost:
            raise Overloaded("the response is lost")
        return counts

    monkeypatch.setattr(erasure, "_write", write_and_lose_response)
    monkeypatch.setattr(erasure, "_PAGE_EVENTS", 2)
    async with filled(clock) as (node, db):
        await db.publish_many(
            "t", [Event(payload=b"", key="gone", schedule_ts=FAR_MS) for _ in range(4)]
        )
        if via == "client":
            assert await db.erase("t", key="gone") == EraseResult(6, 5, 0)
        else:
            answer = await Api(node).post("/topics/t/erase", key="gone")
            assert answer["events"] == 6
            assert answer["pending"] == 5


async def test_no_group_gets_an_event_while_its_erasure_waits_for_a_worker(clock):
    async with broker(clock) as node, node.library() as db, trio.open_nursery() as nursery:
        await db.create_topic("t")
        await db.create_group("t", "late", mode="shared")
        await db.publish("t", CANARY, key="ann")
        silent = await node.connect()
        options = COOPERATIVE | {"slots": 0, "holds_nothing": True}
        join = Subscribe(0, 1, "t", "g", "shared", "earliest", 1, "silent", **options)
        await silent.call(join.numbered)  # It is asked for its buffer, and never answers.
        await silent.next_event()
        nursery.start_soon(partial(db.erase, "t", key="ann"))
        await trio.sleep(0.1)
        async with db.consume("t", group="late", mode="shared") as events:
            assert await events.receive(1) is None
