"""Gives failed jobs the notes that a cluster below feature level 10 has not written (I47).

Such a cluster purges or redrives a dead letter, or repeats a job (`old_reruns.py`), and leaves the job
`failed`. So each replica goes through its dead letters and its failed jobs once, when it first leads at
level 10. A note changes only a job that lacks it, so work that a kill has cut short just begins again.
"""

import logging
from collections.abc import Sequence
from itertools import islice, takewhile
from typing import Final, NamedTuple

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.fired.dead_letters import DeadLetters
from chronosdb.node.fired.outcomes import MarkReader, ended_state, settled_state
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.page import Page
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.node.partition.views.failed_jobs import STATUSES
from chronosdb.node.peers.task_messages import FailedJob, ResolveJobs
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.scheduling.heavy_work import STEP_BYTES
from chronosdb.sched import RunSet
from chronosdb.wal import WalError
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.letters import SUFFIX, Letter, split_failure_info
from chronosdb.wire.messages import REDRIVE_GROUP
from chronosdb.wire.text import text_id

logger = logging.getLogger(__name__)

_STEP_EVENTS: Final = 128
#: After finalizing, the requests that began at the former level get this long to end.
_FORMER_REQUESTS_S: Final = 10.0
_RETRY_MIN_S: Final = 0.5
_RETRY_MAX_S: Final = 30.0


class _Event(NamedTuple):
    offset: int
    page: Page
    row: int


class Backfill:
    """Works through the partitions that this node leads, one after another."""

    def __init__(self, broker: Broker, metadata: Metadata, letters: DeadLetters) -> None:
        self._router = broker.router
        self._metadata = metadata
        self._letters = letters
        #: The position at which each unfinished partition goes on.
        self._left: dict[Partition, int] = {}
        self._added = Signal()

    @property
    def _has_level(self) -> bool:
        return self._metadata.view.feature_level >= ResolveJobs.level

    def led(self, leader: Partition) -> None:
        """Take on a partition, unless that needs nothing."""
        if leader.outcomes.is_backfilled:
            return
        if self._has_level and not _next_positions(leader, 0):
            leader.outcomes.is_backfilled = True
        else:
            self._left[leader] = 0
            self._added.set()

    def deposed(self, leader: Partition) -> None:
        """Leave a partition to its next leader."""
        self._left.pop(leader, None)

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self._added.wait()
            await self._wait_for_level()
            backoff = Backoff(_RETRY_MIN_S, _RETRY_MAX_S)
            await self._try_each()
            while self._left:
                await trio.sleep(backoff.next_s())
                await self._try_each()

    async def _wait_for_level(self) -> None:
        had_level = self._has_level
        while not self._has_level:
            await self._metadata.changed.wait()
        await trio.sleep(0 if had_level else _FORMER_REQUESTS_S)

    async def _try_each(self) -> None:
        """Take each partition as far as it goes."""
        for leader in list(self._left):
            try:
                while leader in self._left:
                    await self._step(leader)
            except (ChronosError, WalError) as error:
                if leader.stopping:
                    self.deposed(leader)
                logger.debug(
                    "cannot update the failed jobs of %s, will retry: %s", leader.id, error
                )

    async def _step(self, leader: Partition) -> None:
        start = self._left[leader]
        await leader.give_way()
        if not (positions := _next_positions(leader, start)):
            leader.outcomes.is_backfilled = True
            self.deposed(leader)
            return
        events = await _read(leader, positions)
        if leader.id.topic.endswith(SUFFIX):
            await self._note_letters(leader, events)
        if jobs := _failed_jobs(leader, events):
            address = leader.id.topic, leader.id.partition
            await self._router.call(ResolveJobs(*address, "repeated", jobs), forward=False)
        if leader in self._left:
            self._left[leader] = max(events) + 1

    async def _note_letters(self, leader: Partition, events: dict[int, _Event]) -> None:
        letters = [
            _letter(leader, *one) for one in events.items() if leader.may_show(one[1].offset)
        ]
        states = await leader.read(_letter_states, leader, [one.position for one in letters])
        for action in ("purged", "redriven"):
            own = [one for one in letters if states[one.position] == action]
            await self._letters.resolve(leader, own, action)
        listed = [one for one in letters if states[one.position] == "listed"]
        await self._letters.unlist_repeated(leader, listed)


def _next_positions(leader: Partition, start: int) -> list[int]:
    """Return the next dead letters, or in another topic the next failed jobs."""
    start = max(start, leader.first_position, leader.events.compacted_end)
    failed = leader.outcomes.failed.following(None, STATUSES, start)
    every = range(start, leader.end_position) if leader.id.topic.endswith(SUFFIX) else failed
    return list(islice((at for at in every if at in leader.events.visible), _STEP_EVENTS))


async def _read(leader: Partition, positions: Sequence[int]) -> dict[int, _Event]:
    """Read the events at the first of some positions."""
    runs = list(RunSet((at, at + 1) for at in positions))
    due, pages = await leader.events.bulk.at_positions(runs, STEP_BYTES, skip_lost=True)
    rows = ((page, row) for page in pages for row in range(page.batch.count))
    found = zip(positions, due.offsets.tolist(), rows, strict=False)
    return {position: _Event(offset, *row) for position, offset, row in found}


def _failed_jobs(leader: Partition, events: dict[int, _Event]) -> list[FailedJob]:
    jobs = []
    first = min(events)
    last = max(events)
    for group in leader.groups:
        failed = leader.outcomes.failed.following(group, STATUSES, first)
        own = map(events.get, takewhile(lambda at: at <= last, failed))
        for offset, page, row in filter(None, own):
            jobs.append(FailedJob(offset, as_published(page.batch, row)[1].message_id, group))
    return jobs


def _letter(leader: Partition, position: int, event: _Event) -> Letter:
    offset, page, row = event
    name = text_id(page.batch.message_id(row))
    failed_ms = leader.times.to_clock(page.published_at(row))
    details = split_failure_info(page.batch.meta(row))
    return Letter(page.batch, row, name, position, offset, failed_ms, *details, None)


def _letter_states(leader: Partition, positions: Sequence[int]) -> dict[int, str]:
    """Tell what has become of letters. One that a reset of the redrive group has skipped gets ""."""
    states = dict.fromkeys(positions, "listed")
    reader = MarkReader(leader)
    for at in positions if REDRIVE_GROUP in leader.groups else ():
        marks = reader.now(REDRIVE_GROUP, at)
        if any(mark.tag == SettleReason.PURGED for mark in marks):
            states[at] = "purged"
        elif state := settled_state(leader, REDRIVE_GROUP, at, marks):
            is_acked = ended_state(leader, REDRIVE_GROUP, at, state, marks) == "acked"
            states[at] = "redriven" if is_acked else ""
    return states
