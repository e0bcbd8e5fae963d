"""Each occurrence becomes exactly one event, across crashes, downtime and clock steps."""

import pytest
import trio
from trio.testing import MockClock

from chronosdb.node.broker import start_order
from chronosdb.node.broker.broker import Broker as NodeBroker
from chronosdb.node.broker.standalone_partitions import StandalonePartitions
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.schedules import agenda, scheduler
from chronosdb.node.schedules.schedule import LEAD_MS, Plan
from chronosdb.node.schedules.scheduler import Scheduler
from chronosdb.raft import AdvanceSchedules, Command, Result, ScheduleInfo
from chronosdb.sched import Wanted
from chronosdb.wire.errors import Overloaded
from tests.support.fixtures import fixture_of
from tests.support.in_process import START_MS, topic_broker
from tests.support.schedule_owner import (
    DAY_MS,
    HOUR_MS,
    MINUTE_MS,
    SECOND_MS,
    ScheduleOwner,
    occurrence,
    occurrences,
    owner,
)

one = fixture_of(owner)


@pytest.mark.long
async def test_an_interval_fires_on_the_millisecond(one) -> None:
    schedule = await one.put(every_ms=MINUTE_MS, key=b"k")
    got = await one.receive_for(5 * MINUTE_MS + 500)
    times = [START_MS + n * MINUTE_MS for n in range(1, 6)]
    assert [d.schedule_ts for d in got] == [d.arrived_ms for d in got] == times
    assert {d.payload for d in got} == {b"tick"}
    assert {d.key for d in got} == {b"k"}
    ids = [f"s/{schedule.generation}/{ms}" for ms in times]
    assert [d.message_id for d in got] == ids


@pytest.mark.long
@pytest.mark.usefixtures("steady")
async def test_cron_fires_by_the_clock_of_its_zone(one) -> None:
    """Half past eight in Calcutta is three o'clock in UTC."""
    await one.put(cron="30 8 * * *", tz="Asia/Kolkata")
    [got] = await one.receive_for(DAY_MS)
    assert got.arrived_ms % DAY_MS == 3 * HOUR_MS


@pytest.mark.long
async def test_events_are_published_shortly_before_they_are_due(one) -> None:
    schedule = await one.put(every_ms=HOUR_MS)
    first = f"s/{schedule.generation}/{START_MS + HOUR_MS}"
    await one.node.wait(HOUR_MS - LEAD_MS - 1)
    assert (await one.client.get(first)).state == ""
    await one.node.wait(LEAD_MS - 500)
    assert (await one.client.get(first)).state == "pending"


@pytest.mark.long
@pytest.mark.parametrize("moment_ms", [0, LEAD_MS // 2, LEAD_MS + 500])
async def test_a_crash_repeats_and_loses_nothing(one, moment_ms: int) -> None:
    await one.put(every_ms=SECOND_MS)
    got = await one.receive_for(moment_ms + 10 * SECOND_MS)
    await one.crash_and_restart(7_300)
    got += await one.receive_for(10 * SECOND_MS)
    last = occurrence(got[-1])
    assert occurrences(got) == list(range(START_MS + SECOND_MS, last + 1, SECOND_MS))
    assert len({d.offset for d in got}) == len(got)
    assert last > START_MS + moment_ms + 25 * SECOND_MS


@pytest.mark.long
@pytest.mark.parametrize("window_ms", [0, 7 * DAY_MS])
@pytest.mark.parametrize("away_ms", [SECOND_MS, 8 * DAY_MS])
@pytest.mark.parametrize("is_deferred", [False, True])
async def test_an_unrecorded_occurrence_is_not_stored_again(
    clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
    away_ms: int,
    window_ms: int,
    is_deferred: bool,
) -> None:
    """The node crashes after the publish but before recording progress in the metadata."""
    submit = Metadata.submit
    serve = StandalonePartitions._serve

    async def serve_slowly(*arguments, task_status) -> None:
        await trio.sleep(5)
        await serve(*arguments, task_status)

    async def hang_on_progress(self: Metadata, command: Command, **options: bool) -> Result:
        if isinstance(command, AdvanceSchedules):
            await trio.sleep_forever()
        return await submit(self, command, **options)

    async with owner(clock, topic={"dedup_window_ms": window_ms}) as one:
        await one.put(every_ms=MINUTE_MS, end_ms=START_MS + 3 * MINUTE_MS)
        monkeypatch.setattr(Metadata, "submit", hang_on_progress)
        got = await one.receive_for(MINUTE_MS)
        monkeypatch.undo()
        if is_deferred:
            monkeypatch.setattr(start_order, "FEW_PARTITIONS", 0)
            monkeypatch.setattr(StandalonePartitions, "_serve", serve_slowly)
        await one.crash_and_restart(away_ms)
        got += await one.receive_for(3 * MINUTE_MS)
        assert occurrences(got) == [START_MS + MINUTE_MS, START_MS + 2 * MINUTE_MS]


@pytest.mark.long
@pytest.mark.parametrize(
    ("catch_up", "made_up"),
    [("all", 60), ("latest", 1), ("none", 0), (10 * MINUTE_MS, 10), (0, 0), (DAY_MS, 60)],
)
async def test_missed_occurrences_follow_the_catch_up_policy(
    one, catch_up: str | int, made_up: int
) -> None:
    """The node is down for an hour and misses 60 occurrences."""
    await one.put(cron="* * * * *", catch_up=catch_up)
    # Stop 20 seconds before the minute, when the next event is not published yet.
    await one.receive_for(MINUTE_MS - START_MS % MINUTE_MS + MINUTE_MS - 20 * SECOND_MS)
    before_ms = one.node.now_ms
    await one.crash_and_restart(HOUR_MS)
    back_ms = one.node.now_ms
    got = occurrences(await one.receive_for(2 * MINUTE_MS))
    late = [ms for ms in got if ms <= back_ms]
    newest = back_ms // MINUTE_MS * MINUTE_MS
    assert late == list(range(newest, before_ms, -MINUTE_MS))[:made_up][::-1]
    assert [ms for ms in got if ms > back_ms] == [newest + MINUTE_MS, newest + 2 * MINUTE_MS]


@pytest.mark.long
async def test_a_large_backlog_does_not_delay_other_schedules(one) -> None:
    await one.put("busy", cron="* * * * * *", end_ms=START_MS + HOUR_MS)
    await one.put("other", cron="*/10 * * * * *", catch_up="none")
    got = await one.receive_for(SECOND_MS + 500)
    await one.crash_and_restart(HOUR_MS)
    back_ms = one.node.now_ms
    got += await one.receive_for(30 * SECOND_MS)
    busy = [occurrence(d) for d in got if d.message_id.startswith("busy/")]
    assert busy == list(range(START_MS + SECOND_MS, START_MS + HOUR_MS, SECOND_MS))
    other = [d for d in got if d.message_id.startswith("other/") and occurrence(d) > back_ms]
    assert [d.arrived_ms for d in other] == occurrences(other)
    assert len(other) == 3


@pytest.mark.long
async def test_recall_skips_occurrences_missed_during_the_downtime(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    looked = [0]
    recall = Scheduler.load_occurrences
    wanted = Plan.wanted

    def counted(plan: Plan, now_ms: int) -> Wanted:
        found = wanted(plan, now_ms)
        looked[0] += len(found.occurrences)
        return found

    async def recalled(scheduler: Scheduler, partition: Partition) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(Plan, "wanted", counted)
            await recall(scheduler, partition)

    async with owner(clock) as one:
        await one.put(cron="* * * * *")
        got = await one.receive_for(5 * MINUTE_MS)
        monkeypatch.setattr(Scheduler, "load_occurrences", recalled)
        await one.crash_and_restart(2 * HOUR_MS)
        assert looked[0] < 5
        got += await one.receive_for(MINUTE_MS)
        assert len(set(occurrences(got))) == len(got) in {125, 126}


class Steps(trio.abc.Instrument):
    """Tracks the most schedules examined in one step of the event loop."""

    def __init__(self) -> None:
        self.most = self._now = 0

    def before_task_step(self, _task: trio.lowlevel.Task) -> None:
        self._now = 0

    def looked(self) -> None:
        self._now += 1
        self.most = max(self.most, self._now)


@pytest.mark.long
async def test_a_restarted_node_yields_between_schedules(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Examining ten thousand schedules takes longer than a node lease lasts."""
    steps = Steps()
    plan_of = Plan.of
    wanted = Plan.wanted

    def planned(info: ScheduleInfo) -> Plan:
        steps.looked()
        return plan_of(info)

    def looked(plan: Plan, now_ms: int) -> Wanted:
        steps.looked()
        return wanted(plan, now_ms)

    async with owner(clock) as one:
        for number in range(20):
            await one.put(f"s{number}", cron="* * * * *")
        assert len(await one.receive_for(MINUTE_MS)) == 20
        monkeypatch.setattr(agenda, "STEP", 2)
        monkeypatch.setattr(scheduler, "STEP", 2)
        monkeypatch.setattr(Plan, "of", planned)
        monkeypatch.setattr(Plan, "wanted", looked)
        trio.lowlevel.add_instrument(steps)
        await one.crash_and_restart(HOUR_MS)
        assert len(await one.receive_for(MINUTE_MS)) >= 20 * 60
        trio.lowlevel.remove_instrument(steps)
        assert 0 < steps.most <= 4


@pytest.mark.long
async def test_start_is_inclusive_and_end_is_exclusive(clock: MockClock) -> None:
    start_ms = START_MS + HOUR_MS
    end_ms = START_MS + HOUR_MS + 3 * MINUTE_MS
    async with owner(clock) as one:
        await one.put(every_ms=MINUTE_MS, start_ms=start_ms, end_ms=end_ms)
        got = await one.receive_for(2 * HOUR_MS)
        assert occurrences(got) == list(range(start_ms, end_ms, MINUTE_MS))
        assert (await one.get()).next_ms is None


@pytest.mark.long
async def test_a_start_in_the_past_only_aligns_the_interval(one) -> None:
    await one.put(every_ms=HOUR_MS, start_ms=START_MS - DAY_MS - MINUTE_MS)
    assert occurrences(await one.receive_for(HOUR_MS)) == [START_MS + HOUR_MS - MINUTE_MS]


@pytest.mark.long
async def test_jitter_delays_each_event_and_is_the_same_after_a_crash(one) -> None:
    await one.put(cron="* * * * *", jitter_ms=30_000)
    await one.receive_for(5 * MINUTE_MS)
    await one.crash_and_restart(0)
    got = await one.receive_for(20 * MINUTE_MS)
    delays = [d.schedule_ts - occurrence(d) for d in got]
    assert all(0 <= delay <= 30_000 for delay in delays)
    assert len(set(delays)) > 10


async def test_a_clock_step_forward_counts_as_downtime(one) -> None:
    await one.put(cron="0 * * * *", catch_up="latest")
    await one.receive_for(MINUTE_MS)
    one.node.step_clock(DAY_MS)
    got = await one.receive_for(SECOND_MS)
    assert occurrences(got) == [one.node.now_ms // HOUR_MS * HOUR_MS]


@pytest.mark.long
async def test_a_clock_set_back_fires_nothing_twice(one) -> None:
    await one.put(every_ms=MINUTE_MS)
    got = await one.receive_for(10 * MINUTE_MS + 500)
    one.node.step_clock(-5 * MINUTE_MS)
    got += await one.receive_for(10 * MINUTE_MS)
    assert occurrences(got) == [START_MS + n * MINUTE_MS for n in range(1, 16)]


@pytest.mark.long
async def test_many_schedules_share_rounds(clock: MockClock) -> None:
    async with topic_broker(clock, partitions=3) as (node, client):
        await client.subscribe()
        one = ScheduleOwner(node, client)
        for n in range(300):
            await one.put(f"s{n}", cron="0 * * * *")
        hour_ms = (START_MS // HOUR_MS + 1) * HOUR_MS
        await node.wait(hour_ms - node.now_ms - SECOND_MS)
        got = await client.drain(2 * SECOND_MS)
        assert {d.arrived_ms for d in got} == {hour_ms}
        assert len({d.message_id for d in got}) == len(got) == 300


@pytest.mark.long
async def test_rejected_publishes_and_progress_commits_are_retried(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:

    def nothing(*_: object, **_options) -> Partition:
        raise Overloaded("busy")

    async def no_change(*_: object) -> Result:
        raise Overloaded("no space")

    async with owner(clock) as one:
        await one.put(every_ms=SECOND_MS)
        got = await one.receive_for(5 * SECOND_MS)
        with monkeypatch.context() as patch:
            patch.setattr(NodeBroker, "partition", nothing)
            got += await one.receive_for(10 * SECOND_MS)
        with monkeypatch.context() as patch:
            patch.setattr(Metadata, "change", no_change)
            got += await one.receive_for(10 * SECOND_MS)
        got += await one.receive_for(10 * SECOND_MS + 500)
        assert occurrences(got) == [START_MS + n * SECOND_MS for n in range(1, 36)]
        assert len({d.offset for d in got}) == 35
        # Rejected publishes delay events; rejected progress commits do not.
        late = [d.schedule_ts for d in got if d.arrived_ms > d.schedule_ts]
        assert START_MS + 5 * SECOND_MS < min(late) <= max(late) <= START_MS + 15 * SECOND_MS
