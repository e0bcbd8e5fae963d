"""A metric and a log line say why a started job runs again (I41)."""

import logging
import re
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from chronosdb.client import Worker, connect
from chronosdb.node.monitoring import prometheus
from chronosdb.node.monitoring.readings import read_topics
from chronosdb.node.partition.delivering.repeat_log import LINES_MAX, PERIOD_S
from tests.node.groups.running_jobs import (
    GRACE_S,
    RECONNECT_S,
    Line,
    crash,
    join,
    publish,
    standalone,
    start,
)
from tests.node.groups.support import freezable
from tests.support.in_cluster import cluster

pytestmark = pytest.mark.long


@pytest.fixture
def lines(caplog):
    """Return a function that lists the lines about repeats: the node's, or another logger's."""
    caplog.set_level(logging.INFO, "chronosdb")

    def of(name="node.repeats"):
        return [one.getMessage() for one in caplog.records if one.name == f"chronosdb.{name}"]

    return of


async def counted(node):
    """Wait for the log lines, and return the metric's values by reason."""
    await trio.sleep(3)
    page = await scrape(node)
    found = re.findall(r'deliveries_repeated_total\{reason="(\w+)",topic="t"\} (\d+)', page)
    return {reason: int(count) for reason, count in found if int(count)}


async def scrape(node):
    readings = await read_topics(node.node.service._backend.broker, node.now_ms)
    return prometheus.page(readings, ()).decode()


@asynccontextmanager
async def busy_worker(node, **options):
    """Run a worker whose jobs never end, and yield its line to the node."""
    line = Line(node)
    worker = Worker(grace=0)

    @worker.handler("t", group="g", **options)
    async def job(_event):
        await trio.sleep_forever()

    async with connect("127.0.0.1:9000", stream_factory=line._dial) as db, worker.running(db):
        await trio.sleep(1)
        yield line


async def cut(line):
    line.block()
    await line.reset()


async def lose(line):
    """Cut a worker off until its leases have ended."""
    await cut(line)
    await trio.sleep(RECONNECT_S)


async def test_a_lost_worker_is_named_with_its_running_jobs_and_not_its_buffer(clock, lines):
    async with standalone(clock, *"abcde") as (node, _), busy_worker(node, concurrency=2) as line:
        await lose(line)
        assert await counted(node) == {"worker_lost": 2}
    [text] = lines()
    about = r"reason=worker_lost topic=t group=g host='.+' pid=\d+ member='.+'"
    assert re.fullmatch(f"jobs will run again: {about} count=2 ids='a', 'b'", text)


async def test_a_job_is_named_if_a_write_fails_before_its_start_is_read(clock, lines):
    async with standalone(clock) as (node, db), busy_worker(node, concurrency=2) as line:
        line.hold_back()
        await publish(db, "a")
        await trio.sleep(0.1)
        await cut(line)
        await publish(db, "b")  # This makes the node write to the worker.
        await trio.sleep(RECONNECT_S)
        assert await counted(node) == {"worker_lost": 2}
    assert lines()[0].endswith("ids='a', 'b'")


async def test_a_retried_dead_letter_is_named_by_the_id_that_its_handler_sees(clock, lines):
    async with standalone(clock, "a") as (node, db):
        async with db.consume("t", group="g", mode="shared") as events:
            await (await events.receive()).dead_letter()
        await trio.sleep(1)
        assert await db.dlq.retry("t") == 1
        async with busy_worker(node) as line:
            await lose(line)
            assert await counted(node) == {"worker_lost": 1}
    assert lines()[-1].endswith("ids='a'")


async def test_a_job_that_keeps_its_lease_is_not_reported(clock, lines):
    async with standalone(clock, "a") as (node, _), busy_worker(node) as line:
        await line.reset()
        await trio.sleep(2)
        await node.restart()
        await trio.sleep(GRACE_S)
        assert await counted(node) == {}
        assert not [one for one in lines() + lines("worker") if "run again" in one]


async def test_worker_and_node_name_an_interrupted_job(clock, lines):
    async with standalone(clock, "a", "b") as (node, _):
        async with busy_worker(node):
            pass
        assert await counted(node) == {"interrupted": 1}
    assert lines()[0].endswith("ids='a'")
    assert "jobs may run again: reason=interrupted topic=t group=g count=1 ids='a'" in lines(
        "worker"
    )


async def test_a_worker_that_returns_too_late_names_the_job_that_it_has_lost(clock, lines):
    async with standalone(clock, "a") as (node, db), busy_worker(node) as line, join(db) as other:
        await lose(line)
        await trio.sleep(1)
        await start(other)
        line.unblock()
        await trio.sleep(3)
        assert lines("worker")[-1].endswith("reason=lease_lost topic=t group=g count=1 ids='a'")


async def test_a_nack_counts_and_a_dead_letter_does_not(clock):
    async with standalone(clock, "a", "b") as (node, db), join(db) as events:
        await (await start(events)).nack(60)
        await (await start(events)).dead_letter("bad")
        assert await counted(node) == {"nacked": 1}


async def test_a_job_times_out(clock):
    async with standalone(clock, "a") as (node, db), join(db) as events:
        await events.receive(1)
        await trio.sleep(30)
        assert await counted(node) == {"timed_out": 1}


async def test_an_exception_ends_the_subscription(clock):
    async with standalone(clock, "a") as (node, db):
        with suppress(KeyError):
            async with join(db) as events:
                raise KeyError(await start(events))
        assert await counted(node) == {"crashed": 1}


async def test_a_worker_falls_silent(clock):
    async def consume(db):
        async with join(db, max_stall=300) as events:
            await start(events)
            await trio.sleep_forever()

    async with (
        standalone(clock, "a", idle_timeout_ms=60_000) as (node, _),
        freezable(node, consume) as process,
    ):
        process.stop()
        await trio.sleep(330)
        assert await counted(node) == {"silent": 1}


@pytest.mark.parametrize("is_split", [False, True])
async def test_a_worker_is_evicted(clock, lines, is_split):
    async with standalone(clock, *"abcde") as (node, db), busy_worker(node, concurrency=5) as line:
        if is_split:
            await db.split_topic("t", 4)
            await trio.sleep(3)
        [member] = (await db.group("t", "g")).members
        line.block()
        await db.evict_member("t", "g", member.member)
        assert await counted(node) == {"evicted": 5}
    assert sorted(re.findall("'([a-e])'", "".join(lines()))) == [*"abcde"]
    assert all(member.member in one for one in lines())


async def test_a_reset_repeats_a_running_job(clock):
    async with standalone(clock, "a") as (node, db), busy_worker(node):
        await db.reset_group("t", "g", to="earliest", force=True)
        assert await counted(node) == {"reset": 1}


@pytest.mark.parametrize("is_orderly", [False, True])
async def test_a_new_leader_names_a_missing_worker_by_the_tag_that_it_logged(
    clock, lines, is_orderly
):
    async with standalone(clock, "a") as (node, db), busy_worker(node) as line, join(db):
        line.block()
        await (node.restart() if is_orderly else crash(node))
        await trio.sleep(GRACE_S)
        assert await counted(node) == ({"unreported": 1} if is_orderly else {})
        assert 'members_missing_total{topic="t"} 1' in await scrape(node)
    [tag] = re.findall(r"with the tag (\w+)", " ".join(lines("client")))
    assert lines()[0].endswith(f"reason=unreported topic=t group=g members={tag}")


async def test_many_jobs_share_a_line_that_has_ids_as_text_and_no_payload(clock, lines):
    async with standalone(clock) as (node, db), (line := Line(node)).consume() as events:
        for number in range(200):  # Each gets its own lease, so they end in several steps.
            await db.publish("t", b"secret", message_id=f"%s\u202e', {number}")
            await start(events)
            await trio.sleep(0.002)
        await lose(line)
        assert await counted(node) == {"worker_lost": 200}
    [text] = lines()
    assert text.endswith(""""%s\\u202e', 99" and 100 more""")
    assert "secret" not in text


async def test_the_log_says_what_it_left_out_and_nacks_hide_no_other_reason(clock, lines):
    async with standalone(clock, "a") as (node, db):
        for number in range(LINES_MAX + 5):
            async with db.consume("t", group=f"g{number}") as events:
                await (await start(events)).nack(60)
        async with busy_worker(node) as line:
            await db.update_group("t", "g", reconnect_grace_ms=500)  # Within the log's period.
            await cut(line)
            await trio.sleep(PERIOD_S)
        assert await counted(node) == {"nacked": LINES_MAX + 5, "worker_lost": 1}
    lost, omitted = lines()[LINES_MAX:]
    assert "reason=worker_lost" in lost
    assert omitted == "5 more jobs will run again, and were left out of this log: reason=nacked"


@pytest.mark.parametrize("leaves", [True, False])
async def test_a_reserved_event_that_goes_back_is_no_repeat(clock, leaves):
    async with standalone(clock, "a", "b") as (node, db):
        async with join(db, reserves=True) as events:
            await trio.sleep(0.1)
            started, reserved = await events.poll(2, reserve=True)
            assert await started.start()
            if not leaves:
                reserved.release()
        assert await counted(node) == {"interrupted": 1}
        assert (await db.story("t", "b")).of("g").state == "waiting"


async def test_a_release_can_give_its_own_reason(clock):
    async with standalone(clock, "a") as (node, db), join(db) as events:
        (await start(events)).release("worker_lost")
        assert await counted(node) == {"worker_lost": 1}


async def test_a_missing_member_is_reported_if_its_group_opens_without_a_majority(clock, lines):
    async with cluster(clock) as nodes, nodes.library() as db:
        [first] = (await nodes.topic(partitions=1)).leaders
        await publish(db, "a")
        async with join(db, "ordered") as events:
            await start(events)
            await nodes[first].kill()
        await trio.sleep(GRACE_S + 5)
        [second] = nodes.running[0].view.topics["t"].leaders
        [follower] = [node for node in nodes.running if node.name != second]
        await follower.kill()
        await trio.sleep(5)
        async with join(db, "ordered"):
            await trio.sleep(3)
            assert lines() == []
            await follower.start()
            await trio.sleep(5)
            assert ["did not return" in line for line in lines()] == [True]
