"""Counts a partition's latest fired events by the name of their job and by their outcome."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

from chronosdb.node.fired.finished import Finished, read_finished
from chronosdb.node.fired.stories import Stories
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers.task_messages import Tallies, Tally, TallyTasks
from chronosdb.node.runtime.scheduling.heavy_work import STEP_BYTES
from chronosdb.wire.tasks import task_of

_STEP_EVENTS: Final = 1024
#: These bound a request's work, as events times groups, its reads, and its response.
_OUTCOMES_MAX: Final = 200_000
_BYTES_MAX: Final = 256 * 1024 * 1024
_NAMES_MAX: Final = 1000


async def tally(
    stories: Stories, leader: Partition, request: TallyTasks, kafka_groups: Collection[str]
) -> Tallies:
    """Serve a `TallyTasks`."""
    end = leader.end_position
    start, cut_ms = await _first(leader, request, end)
    by_task: dict[str, Tally] = {}
    uncounted = 0
    while start < end and not request.dry_run:
        names, start = await _names(leader, start, min(end, start + _STEP_EVENTS))
        finished = await read_finished(
            stories, leader, list(names), kafka_groups, with_durations=True
        )
        await leader.give_way()
        for position, name in names.items():
            if name not in by_task and len(by_task) < _NAMES_MAX:
                by_task[name] = Tally()
            if name in by_task:
                _count(by_task[name], finished[position])
            else:
                uncounted += 1
    return Tallies(cut_ms, by_task, uncounted)


async def _first(leader: Partition, request: TallyTasks, end: int) -> tuple[int, int | None]:
    """Return the first position to count, and its fire time if earlier ones are left out."""
    events = leader.events.bulk
    wanted = await events.in_thread(partial(leader.start_position, request.since_ms))
    if wanted < end:  # Reading some events gives an estimate of their size.
        await _names(leader, max(wanted, end - _STEP_EVENTS), end)
    most = min(_OUTCOMES_MAX // max(1, len(leader.groups)), _BYTES_MAX // events.event_bytes)
    start = max(wanted, end - max(1, min(request.limit, most)), events.compacted_end)
    follows_deleted = 0 < start <= leader.first_position
    if wanted < end <= events.compacted_end:  # Compaction has passed over all of them.
        return start, leader.times.to_clock(leader.history().state.applied_ms)
    if start >= end or (start == wanted and not follows_deleted):
        return start, None
    [(_, fired_ms)] = await events.in_thread(partial(events.reader().fire_times, start, start + 1))
    return start, leader.times.to_clock(fired_ms)


async def _names(leader: Partition, start: int, stop: int) -> tuple[dict[int, str], int]:
    """Return the names at the first positions of a range, and where the read has stopped."""
    due, pages = await leader.events.bulk.at_positions([(start, stop)], STEP_BYTES, skip_lost=True)
    names = [task_of(page.batch.meta(i)) for page in pages for i in range(page.batch.count)]
    is_hidden = leader.history().state.hidden.offsets.mask(due.offsets)
    shown = {
        start + i: name or ""
        for i, name in enumerate(names)
        if not is_hidden[i] and leader.may_show(due.offsets.item(i))
    }
    return shown, start + len(names)


def _count(row: Tally, event: Finished) -> None:
    row.outcomes[event.outcome] = row.outcomes.get(event.outcome, 0) + 1
    row.statuses[event.status] = row.statuses.get(event.status, 0) + 1
    if event.durations_ms:
        row.timed += len(event.durations_ms)
        row.total_ms += sum(event.durations_ms)
        row.max_ms = max(row.max_ms, *event.durations_ms)
