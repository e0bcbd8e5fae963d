"""Prints which jobs will run again and why, at a limited rate (guarantee I41).

One line covers a worker's jobs in all partitions of a topic. Each reason has its own limit, so that
a flood of nacks cannot hide a lost worker. Leases know only positions, so the ids are read here,
and only for the lines that are printed.
"""

import logging
import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import trio

from chronosdb.node.partition.delivering.reasons import Reason
from chronosdb.node.partition.reading.fetcher import READ_BYTES, Fetcher
from chronosdb.node.partition.stored.records import Run
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.sched import RunSet
from chronosdb.wal import WalError
from chronosdb.wire.messages import WorkerInfo
from chronosdb.wire.text import LISTED_MAX, listed, text_id

logger = logging.getLogger("chronosdb.node.repeats")

#: Each reason gets this many lines in a period. One more then says what was left out.
LINES_MAX: Final = 10
PERIOD_S: Final = 10.0
#: Further jobs can join a line for this long: after a quiet time, and after other lines.
_GATHER_S: Final = 0.06
_PAUSE_S: Final = 1.0
#: The most bytes that are read for the ids of one line. Further events are named by their positions.
_LINE_READ_BYTES: Final = 4 * READ_BYTES


class Subject(NamedTuple):
    """What the jobs of one line have in common."""

    topic: str
    group: str
    reason: Reason
    worker: WorkerInfo | None = None


@dataclass(slots=True)
class _Line:
    jobs: int = 0
    #: The positions of the first jobs whose ids are not read yet, by partition.
    unread: defaultdict[tuple[int, Fetcher], RunSet] = field(
        default_factory=lambda: defaultdict(RunSet)
    )
    ids: list[str] = field(default_factory=list)
    #: The members that have not reported to a new leader.
    missing: set[str] = field(default_factory=set)


class RepeatLog:
    """The lines of one node. `run` prints them."""

    def __init__(self) -> None:
        self._lines: dict[Subject, _Line] = {}
        self._changed = Signal()
        self._period_ends_s = math.inf
        #: In this period: the lines that each reason has had, and the jobs and members without one.
        self._used = Counter[Reason]()
        self._omitted_jobs = Counter[Reason]()
        self._omitted_members = 0

    def add_jobs(self, subject: Subject, partition: int, events: Fetcher, run: Run) -> None:
        """Note that the jobs at some positions will run again."""
        start, stop = run
        if (line := self._line(subject)) is None:
            self._omitted_jobs[subject.reason] += stop - start
            return
        if line.jobs < LISTED_MAX:
            line.unread[partition, events].add(start, min(stop, start + LISTED_MAX - line.jobs))
        line.jobs += stop - start

    def add_missing(self, topic: str, group: str, members: Sequence[str]) -> None:
        """Note that members have not reported their leases to a new leader."""
        if (line := self._line(Subject(topic, group, Reason.UNREPORTED))) is None:
            self._omitted_members += len(members)
        else:
            line.missing.update(members)

    async def run(self) -> None:
        """Print lines until cancelled. Those that still wait then show positions instead of ids."""
        try:
            while True:
                with trio.move_on_at(self._period_ends_s):
                    await self._changed.wait()
                await trio.sleep(_GATHER_S)
                if trio.current_time() >= self._period_ends_s:
                    self._end_period()
                if self._lines:
                    await self._print_lines()
                    await trio.sleep(_PAUSE_S)
        finally:
            for subject, line in self._lines.items():
                _print(subject, line)
            self._lines.clear()
            self._end_period()

    def _line(self, subject: Subject) -> _Line | None:
        """Return a subject's waiting line, or begin one. Return None if the limit is reached."""
        if subject not in self._lines and self._used[subject.reason] < LINES_MAX:
            self._used[subject.reason] += 1
            self._lines[subject] = _Line()
            self._period_ends_s = min(self._period_ends_s, trio.current_time() + PERIOD_S)
            self._changed.set()
        return self._lines.get(subject)

    async def _print_lines(self) -> None:
        for subject in list(self._lines):
            line = self._lines.pop(subject)
            try:
                await _read_ids(line)
            finally:
                _print(subject, line)

    def _end_period(self) -> None:
        for reason, count in self._omitted_jobs.items():
            text = "%d more jobs will run again, and were left out of this log: reason=%s"
            logger.log(_level(reason), text, count, reason)
        if self._omitted_members:
            text = "%d more members did not return, and were left out of this log: reason=%s"
            logger.warning(text, self._omitted_members, Reason.UNREPORTED)
        self._used.clear()
        self._omitted_jobs.clear()
        self._omitted_members = 0
        self._period_ends_s = math.inf


def described(worker: WorkerInfo) -> str:
    """Format a worker's process for a line."""
    return f"host={worker.host!r} pid={worker.pid} member={worker.member!r}"


async def _read_ids(line: _Line) -> None:
    """Replace a line's positions with ids, unless their partition is closed or unreadable."""
    left_bytes = _LINE_READ_BYTES
    for (_, events), unread in line.unread.items():
        with suppress(WalError, OSError):
            while unread and left_bytes > 0:
                _, pages = await events.at_positions(list(iter(unread)), READ_BYTES)
                ids = [
                    as_published(page.batch, row)[1].message_id  # The id that the handler saw.
                    for page in pages
                    for row in range(page.batch.count)
                ]
                left_bytes -= len(ids) * events.event_bytes
                line.ids += (repr(text_id(one)) for one in ids)
                unread.remove(0, _positions(unread)[len(ids) - 1] + 1)


def _positions(runs: RunSet) -> list[int]:
    return [position for run in runs for position in range(*run)]


def _print(subject: Subject, line: _Line) -> None:
    about = f"reason={subject.reason} topic={subject.topic} group={subject.group}"
    if line.missing:
        logger.warning(
            "members did not return to the new leader, so their running jobs will run again:"
            " %s members=%s",
            about,
            listed(sorted(line.missing)[:LISTED_MAX], len(line.missing)),
        )
    if line.jobs:
        places = [
            f"(partition {partition} position {position})"
            for (partition, _), unread in line.unread.items()
            for position in _positions(unread)
        ]
        logger.log(
            _level(subject.reason),
            "jobs will run again: %s count=%d ids=%s",
            f"{about} {described(subject.worker)}" if subject.worker else about,
            line.jobs,
            listed(line.ids + places, line.jobs),
        )


def _level(reason: Reason) -> int:
    """Warn, unless the application or an operator has asked for the repeat."""
    return logging.INFO if reason in {Reason.NACKED, Reason.RESET} else logging.WARNING
