"""The endpoint that counts fired events by the name of their job and by their status."""

from collections import defaultdict
from typing import Annotated, Final

import trio
from msgspec import Meta

from chronosdb.node.api.access import Action
from chronosdb.node.api.operations.leaders import (
    MAX_TALLY_EVENTS,
    Tallies,
    Tally,
    TallyTasks,
)
from chronosdb.node.frontends.http.call import Call, each
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import Input, Name, Output, Time, time_ms
from chronosdb.wire.choices import JobStatus

routes: Final = Routes("Events")

_DAY_MS: Final = 86_400_000
_NAMES_MAX: Final = 1000


class TaskQuery(Input):
    """The start of the period (by default, a day ago), and about how many events to examine."""

    since: Time | None = None
    sample: Annotated[int, Meta(ge=1, le=MAX_TALLY_EVENTS)] = 20_000


class TaskRuns(Output):
    """The fired events of one name, which is null for those without the header `task`.

    The durations and waits are those of attempts, and need the group setting `history`.
    """

    task: str | None
    runs: int
    mean_ms: int | None
    max_ms: int | None
    statuses: dict[JobStatus, int]
    last_failure_ts: int | None
    p95_ms: int | None
    mean_wait_ms: int | None


class TaskTable(Output):
    """The events that fired between two times. The names with the most failures come first.

    With `more`, the period is shorter than asked, because of `sample` or retention. `uncounted`
    events are in no row, because there are more than 1,000 names, or they are in a `backlog`.
    """

    tasks: list[TaskRuns]
    since_ts: int
    until_ts: int
    more: bool
    uncounted: int
    backlog: int


@routes.get("/topics/{topic}/tasks")
async def list_tasks(call: Call, topic: Name, query: TaskQuery) -> TaskTable:
    """Count the latest fired events by name and status, with the durations of their attempts."""
    await call.partitions(Action.READ, topic)
    now_ms = call.now_ms()
    asked_ms = time_ms("since", query.since, now_ms, bound=True)
    asked_ms = now_ms - _DAY_MS if asked_ms is None else asked_ms

    async def read(since_ms: int, *, dry_run: bool) -> tuple[list[Tallies], int]:
        """Return each partition's tallies, and the time from which all are complete."""
        limit = -(-query.sample // call.partition_count)
        parts = await each(
            range(call.partition_count),
            lambda index: call.retry(
                call.session.on_leader, TallyTasks(topic, index, since_ms, limit, dry_run)
            ),
        )
        return parts, max(since_ms, *(part.cut_ms or since_ms for part in parts))

    while True:
        # All partitions must cover the same period, so first find how far back each one reaches.
        probes, since_ms = await read(asked_ms, dry_run=True)
        parts, since_ms = await read(since_ms, dry_run=False)
        if not await call.was_split():
            break
    totals = defaultdict[str, Tally](Tally)
    for part in parts:
        for name, tally in part.by_task.items():
            totals[name].add(tally)
        await trio.lowlevel.checkpoint()
    rows = sorted(map(_row, totals, totals.values()), key=_rank)
    uncounted = sum(part.uncounted for part in parts) + sum(row.runs for row in rows[_NAMES_MAX:])
    more = any(part.cut_ms is not None for part in (*probes, *parts))
    backlog = sum(part.backlog for part in parts)
    return TaskTable(rows[:_NAMES_MAX], since_ms, call.now_ms(), more, uncounted + backlog, backlog)


def _row(name: str, tally: Tally) -> TaskRuns:
    runs = sum(tally.statuses.values())
    mean_ms = tally.total_ms // tally.timed if tally.timed else None
    max_ms = tally.max_ms if tally.timed else None
    wait_ms = tally.waited_ms // tally.started if tally.started else None
    later = tally.statuses, tally.failed_ms or None, tally.p95_ms, wait_ms
    return TaskRuns(name or None, runs, mean_ms, max_ms, *later)


def _rank(row: TaskRuns) -> tuple[int, int, int, str]:
    failed = sum(row.statuses.get(status, 0) for status in ("failed", "terminated", "lost"))
    return -failed, -row.statuses.get("retrying", 0), -row.runs, row.task or ""
