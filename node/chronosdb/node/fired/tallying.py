"""Counts a partition's latest fired events by the name of their job and by their status."""

from collections.abc import Collection
from functools import partial
from typing import Final, NamedTuple

from chronosdb.node.fired.finished import Finished, read_finished
from chronosdb.node.fired.level_9_words import outcome_of
from chronosdb.node.fired.stories import Stories
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.reader import first_since
from chronosdb.node.partition.views.groups import GroupState
from chronosdb.node.peers.task_messages import Tallies, Tally, TallyTasks
from chronosdb.node.runtime.scheduling.heavy_work import STEP_BYTES
from chronosdb.sched import RunSet
from chronosdb.wire import EventBatch
from chronosdb.wire.batch import TARGETED
from chronosdb.wire.choices import JobStatus
from chronosdb.wire.letters import split_failure_info
from chronosdb.wire.statuses import FAILURES
from chronosdb.wire.tasks import task_of

_STEP_EVENTS: Final = 1024
#: These bound a request's work, as events times groups, its reads, and its response.
_OUTCOMES_MAX: Final = 200_000
_BYTES_MAX: Final = 256 * 1024 * 1024
_NAMES_MAX: Final = 1000


class _Named(NamedTuple):
    name: str
    due_ms: int
    offset: int
    #: If it is a copy, the offset of the job that it runs again.
    copied: int


async def tally(
    stories: Stories, leader: Partition, request: TallyTasks, kafka_groups: Collection[str]
) -> Tallies:
    """Serve a `TallyTasks`."""
    end = leader.end_position
    sample, cut_ms = await _sample(leader, request, end)
    runs = [] if request.dry_run else list(sample)
    by_task: dict[str, Tally] = {}
    failed: dict[int, tuple[Tally, JobStatus]] = {}
    uncounted = 0
    for first, stop in runs:
        start = first
        while start < stop:
            names, start = await _names(leader, start, min(stop, start + _STEP_EVENTS))
            finished = await read_finished(
                stories, leader, list(names), kafka_groups, with_durations=True
            )
            await leader.give_way()
            for position, (name, due_ms, offset, copied) in names.items():
                if name not in by_task and len(by_task) < _NAMES_MAX:
                    by_task[name] = Tally()
                if name in by_task:
                    _count(leader, by_task[name], finished[position], due_ms)
                    if finished[position].status in {"failed", "retried"}:
                        failed[offset] = by_task[name], finished[position].status
                    if copied in failed:  # A job and its copy count once.
                        _uncount(*failed.pop(copied))
                else:
                    uncounted += 1
    left_out = sample.gaps(runs[0][0], end) if runs else ()
    return Tallies(
        cut_ms, by_task, uncounted, leader.history().state.hidden.visible.total(left_out)
    )


async def _sample(leader: Partition, request: TallyTasks, end: int) -> tuple[RunSet, int | None]:
    """Return the positions to count, and the time from which they do if earlier ones are left out."""
    events = leader.events.bulk
    wanted = await events.in_thread(partial(leader.start_position, request.since_ms))
    if wanted >= end:
        return RunSet(), await _deleted_until(leader, request.since_ms)
    if end <= events.compacted_end:  # Compaction has passed over all of them.
        return RunSet(), leader.times.to_clock(leader.history().state.applied_ms)
    # Reading some events gives an estimate of their size.
    await _names(leader, max(wanted, end - _STEP_EVENTS), end)
    most = min(_OUTCOMES_MAX // max(1, len(leader.groups)), _BYTES_MAX // events.event_bytes)
    first = max(wanted, events.compacted_end)
    sample = _around_groups(leader, first, end, min(request.limit, most))
    if sample.count > most:
        sample = _around_groups(leader, first, end, most // 4)
    start, _ = next(iter(sample))
    if start == wanted and not 0 < start <= leader.first_position:
        return sample, None
    [(_, fired_ms)] = await events.in_thread(partial(events.reader().fire_times, start, start + 1))
    return sample, leader.times.to_clock(fired_ms)


def _around_groups(leader: Partition, first: int, end: int, size: int) -> RunSet:
    """Return the newest `size` positions, and as many up to the slowest and the fastest group.

    Behind a backlog, the latest outcomes are there, and the running jobs follow them.
    """
    reached = [at for at in map(_reached, leader.groups.values()) if first <= at < end]
    edges = min(reached, default=end), max(reached, default=end), end
    runs = ((max(first, at - max(1, size)), min(end, at + size // 2)) for at in edges)
    return RunSet((start, stop) for start, stop in runs if start < stop)


def _reached(group: GroupState) -> int:
    """Return the position that follows the last one which a group has settled or is to retry."""
    settled = (stop for _, stop in group.cursor.above())
    retried = (int(at) + 1 for at in group.retries.rows()["position"][-1:])
    return max([group.cursor.low, *settled, *retried])


async def _deleted_until(leader: Partition, since_ms: int) -> int | None:
    """Return when the log begins, if retention may have deleted events that fired since a time."""
    if not leader.first_position:
        return None
    record = await leader.events.bulk.in_thread(partial(first_since, leader.history().log, 0))
    begins_ms = since_ms if record is None else leader.times.to_clock(record.ts_ms)
    return begins_ms if begins_ms > since_ms else None


async def _names(leader: Partition, start: int, stop: int) -> tuple[dict[int, _Named], int]:
    """Return the events at a range's first positions, and where the read has stopped."""
    due, pages = await leader.events.bulk.at_positions([(start, stop)], STEP_BYTES, skip_lost=True)
    events = [(page.batch, i) for page in pages for i in range(page.batch.count)]
    is_hidden = leader.history().state.hidden.offsets.mask(due.offsets)
    shown = {
        start + i: _named(*event, due.due_ms.item(i), due.offsets.item(i))
        for i, event in enumerate(events)
        if not is_hidden[i] and leader.may_show(due.offsets.item(i))
    }
    return shown, start + len(events)


def _named(batch: EventBatch, row: int, due_ms: int, offset: int) -> _Named:
    meta = batch.meta(row)
    failure = split_failure_info(meta)[0] if batch.flags[row] & TARGETED else None
    return _Named(task_of(meta) or "", due_ms, offset, failure.offset if failure else -1)


def _uncount(row: Tally, status: JobStatus) -> None:
    row.outcomes[outcome_of(status)] -= 1
    row.statuses[status] -= 1
    if not row.statuses[status]:
        del row.statuses[status]


def _count(leader: Partition, row: Tally, event: Finished, due_ms: int) -> None:
    word = outcome_of(event.status)
    row.outcomes[word] = row.outcomes.get(word, 0) + 1
    row.statuses[event.status] = row.statuses.get(event.status, 0) + 1
    if event.status in FAILURES and event.failure and (failed_ms := event.failure.noted[1]):
        row.failed_ms = max(row.failed_ms, leader.times.to_clock(failed_ms))
    for attempt in event.attempts:
        if attempt.duration_ms is not None:
            row.add_duration(attempt.duration_ms)
        if attempt.attempt == 1 and attempt.started_ts:
            row.started += 1
            row.waited_ms += max(0, attempt.started_ts - due_ms)
