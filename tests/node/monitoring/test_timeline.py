"""The timeline: exact counts by due time, recent lateness, and what each user may see."""

import numpy as np
import pytest
import trio

from chronosdb.node.api.access import ANONYMOUS, Credentials
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.views.due_counts import DAY_MS, MINUTE_MS, CountReader, DueCounts
from chronosdb.node.partition.views.timer_memory import TimerMemory
from chronosdb.node.partition.views.timers import Timers
from chronosdb.wal import MemoryKV
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event
from tests.support.secured import ADMIN_TOKEN, secured_broker, secured_cluster, token_of


def assert_shows(timeline, times_ms):
    expected = [
        sum((time_ms - axis.start_ms) // axis.step_ms == bucket for time_ms in times_ms)
        for axis in timeline.axes
        for bucket in range(axis.size)
    ]
    [topic] = timeline.topics
    assert topic.pending == len(times_ms)
    assert topic.unknown == 0
    assert topic.due == expected


@pytest.mark.parametrize("older_release", [False, True])
async def test_counts_follow_changes_after_a_restart(autojump_clock, monkeypatch, older_release):
    due = {f"e{n}": START_MS + 5 * MINUTE_MS * 4**n for n in range(9)}
    async with topic_broker(autojump_clock) as (node, client):
        if older_release:
            monkeypatch.setattr(DueCounts, "begin_checkpoint", lambda *_: ((), ()))
        await client.publish(event("now"), *(event(*one) for one in due.items()))
        await node.stop()
        monkeypatch.undo()
        await node.start()
        again = await node.connect()
        del due["e1"]
        due["e8"] = START_MS + DAY_MS
        await again.call(m.Change, "t", 0, b"e1", None)
        await again.call(m.Change, "t", 0, b"e8", due["e8"])
        assert_shows((await again.call(m.ReadTimeline, None)).timeline, due.values())


def test_counters_leave_nothing_in_the_store_once_their_events_are_gone():
    store = MemoryKV()
    timers = Timers(store, START_MS, TimerMemory())
    offsets = np.arange(5000)
    due = Due(START_MS + offsets * MINUTE_MS, offsets)
    timers.publish(due.due_ms[10:], 10)  # A rebuild sees the first ten only when they end.
    store.write(*timers.counts.begin_checkpoint(1, timers.pending))
    timers.counts.end_checkpoint()
    overtaken = timers.counts.reader()
    timers.fire(due.where(offsets[::2]))
    timers.cancel(offsets[1::2])
    store.write(*timers.counts.begin_checkpoint(2, timers.pending))
    assert [key for key, _ in store.scan(b"", b"\xff")] == [b"due:lsn"]
    assert overtaken.count([range(0, 2 * DAY_MS, DAY_MS)]) is None


def test_snapshots_share_a_large_journal_and_stay_exact_through_a_checkpoint():
    store = MemoryKV()
    count = 20_000
    timers = Timers(store, START_MS, TimerMemory())
    today_ms = START_MS - START_MS % DAY_MS
    axes = [range(today_ms, today_ms + 3 * DAY_MS, DAY_MS)]
    timers.publish(np.full(count, today_ms), 0)
    first = timers.counts.reader()
    timers.cancel(np.arange(5))
    timers.publish(np.full(count, today_ms + DAY_MS), count)
    second = timers.counts.reader()
    assert second.journals[None][0] is first.journals[None][0]
    assert first.count(axes).tolist() == [count, 0]
    assert second.count(axes).tolist() == [count - 5, count]
    store.write(*timers.counts.begin_checkpoint(1, timers.pending))
    timers.counts.end_checkpoint()
    assert timers.counts.reader().count(axes).tolist() == [count - 5, count]


async def test_viewers_share_one_reading(autojump_clock, monkeypatch):
    reads = []
    count = CountReader.count
    monkeypatch.setattr(CountReader, "count", lambda *args: reads.append(1) or count(*args))
    async with topic_broker(autojump_clock) as (node, client):
        for n in range(10):
            await client.publish(event(f"e{n}", START_MS + DAY_MS))
            await node.node.service.session(ANONYMOUS).timeline()
        assert len(reads) == 1


async def test_lateness_covers_only_each_period(client):
    await client.subscribe()
    await client.call(m.ReadTimeline, None)
    await client.publish(event("a"), event("b"), event("late", START_MS - 20_000))
    for _ in range(2):
        await trio.sleep(2.1)
        activity = (await client.call(m.ReadTimeline, None)).timeline.activity
    assert [(a.fired, a.p50_ms, a.p99_ms) for a in activity] == [
        (3, 1, 30_000),
        (0, None, None),
    ]


async def test_a_user_sees_only_its_topics_and_groups(autojump_clock):
    async with secured_broker(autojump_clock) as (node, admin):
        await admin.create_topic("secret")
        token = await token_of(admin, "ann", "consume:t/mine")
        ann = await node.node.service.login(Credentials(token))
        await ann.timeline()
        async with admin.consume("t", group="mine"), admin.consume("t", group="other"):
            await admin.publish("secret", b"")
        await admin.pause_group("t", "other")
        await trio.sleep(2.1)
        timeline = await ann.timeline()
        assert [(topic.name, topic.lag) for topic in timeline.topics] == [("t", {"mine": 0})]
        assert timeline.topics[0].paused == []
        assert [period.published for period in timeline.activity] == [0]
        with pytest.raises(AuthError):
            await ann.timeline("secret")


@pytest.mark.long
async def test_any_node_counts_each_event_once_also_after_a_failover(autojump_clock):
    async with secured_cluster(autojump_clock) as (nodes, admin):
        await admin.create_topic("wide", partitions=6)
        times_ms = [START_MS + n * DAY_MS for n in range(1, 25)]
        for time_ms in times_ms:
            await admin.publish("wide", b"", at=time_ms)
        session = await nodes["n1"].node.service.login(Credentials(ADMIN_TOKEN))
        assert_shows(await session.timeline("wide"), times_ms)
        await trio.sleep(2.1)
        await nodes["n2"].kill()
        assert (await session.timeline("wide")).topics[0].unknown > 0
        await trio.sleep(15)
        assert_shows(await session.timeline("wide"), times_ms)


async def test_a_pause_and_a_resume_show_at_once(client, db):
    for group in ("g", "other"):
        await db.create_group("t", group)
    for change, paused in ((db.pause_group, ["g"]), (db.resume_group, [])):
        await change("t", "g")
        [topic] = (await client.call(m.ReadTimeline, None)).timeline.topics
        assert topic.paused == paused


async def test_a_new_or_deleted_topic_shows_at_once(client, db):
    await client.call(m.ReadTimeline, None)
    for change, names in ((db.create_topic, ["new", "t"]), (db.delete_topic, ["t"])):
        await change("new")
        timeline = (await client.call(m.ReadTimeline, None)).timeline
        assert [topic.name for topic in timeline.topics] == names
