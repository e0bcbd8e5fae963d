"""Lists dead letters, retries them, and marks them as handled.

A consumer group without members, the redrive group, tracks which letters have been handled. It is
created on first use. Marking a letter writes a SETTLE record for that group, and resetting the
group makes all letters unhandled again.

The leader of a dead-letter partition serves one change at a time, and gives it only the letters that
are still open. It first has their jobs changed (`resolving.py`) or replaced (`stand_ins.py`), and then
marks the letters. So an interrupted change loses none. The next one sees what has become of their jobs,
and only marks those letters.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import pairwise
from typing import Final, cast

from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.fired.resolving import resolve_jobs
from chronosdb.node.fired.stand_ins import StandIns, by_target, partition_of_job
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.runs import decode_runs
from chronosdb.node.partition.stored.delivery import FRAME_BYTES, Loaded, deliveries
from chronosdb.node.partition.stored.expiry import ExpiryFilter
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.stored.records import Run, SettleReason
from chronosdb.node.peers.fanout_messages import NO_REQUEST, ListLastLetters, RetryLetters
from chronosdb.node.peers.task_messages import FailedJob, Resolution, ResolveAction, ResolveJobs
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.locks import KeyedLock
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.runtime.scheduling.heavy_work import STEP_BYTES
from chronosdb.sched import Grant, RunSet
from chronosdb.sched.retry import ATTEMPTS_MAX
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, NotFound
from chronosdb.wire.letters import SUFFIX, Letter, Selection, dead_letter_topic
from chronosdb.wire.limits import MAX_PAGE_ROWS
from chronosdb.wire.messages import REDRIVE_GROUP
from chronosdb.wire.messages.dead_letters import LetterRange
from chronosdb.wire.text import text_id

#: Maximum number of letters per page.
_LETTERS_MAX: Final = 256
#: The pages whose letters one request retries, with the same two commits. It reads no further page
#: once they have `STEP_BYTES`, or `_GATHERED_RUNS` runs, because they are marked in one step.
_RETRY_PAGES: Final = 4
_GATHERED_RUNS: Final = 64
#: A redriven dead letter counts as acked, because its event is back in the source topic.
_SETTLE_REASONS: Final = {"redriven": SettleReason.ACKED, "purged": SettleReason.PURGED}


class DeadLetters:
    """Serves the requests for dead letters, whichever nodes lead their partitions."""

    def __init__(self, broker: Broker, consumers: Consumers, metadata: Metadata) -> None:
        self._broker = broker
        self._router = broker.router
        self._consumers = consumers
        self._metadata = metadata
        self._changing = KeyedLock[tuple[str, int]]()
        self._router.serve(RetryLetters, self._retry_page)
        self._router.serve(ResolveJobs, partial(resolve_jobs, broker, consumers))

    async def retry(
        self,
        topic: str,
        ids: list[str] | None,
        group: str | None,
        limit: int | None,
        remaining: list[LetterRange] | None,
    ) -> m.DeadLettersRetried:
        """Retry matching letters; see `RetryDeadLetters` for the arguments."""
        source = topic.removesuffix(SUFFIX)
        name = dead_letter_topic(topic)
        await self._broker.lookup(partial(self._broker.topic, source))
        if group is not None:
            await self._broker.lookup(partial(self._broker.group, source, group))
        if remaining is None:
            remaining = await self._open_ranges(name)
        retried = skipped = 0
        while remaining:
            index, start, stop = remaining[0]
            done = await self._router.call(
                RetryLetters(name, index, (start, stop), ids, group, limit or MAX_PAGE_ROWS)
            )
            retried = retried + done.retried
            skipped = skipped + done.skipped
            remaining = done.remaining + remaining[1:]
            if limit is not None:
                break
        return m.DeadLettersRetried(NO_REQUEST, retried, skipped, remaining)

    async def _open_ranges(self, name: str) -> list[LetterRange]:
        """Return the extent of the current letters, so that one that fails again is left alone."""
        try:
            info = await self._broker.lookup(partial(self._broker.topic, name))
        except NotFound:
            return []
        ranges = []
        for index in range(info.partitions):
            ranges += (await self._router.call(RetryLetters(name, index))).remaining
        return ranges

    async def search(self, topic: str, job: FailedJob) -> list[tuple[int, int]]:
        """Return the partition and position of each listed letter of a job. This reads all letters."""
        name = dead_letter_topic(topic)
        wanted = Selection(frozenset({text_id(job.message_id)}), job.group)
        places: list[tuple[int, int]] = []
        for index, first, stop in await self._open_ranges(name):
            start = first
            while start < stop:
                request = m.ListDeadLetters(NO_REQUEST, name, index, start, _LETTERS_MAX)
                page = await self._router.call(request)
                letters = filter(_has_job, wanted.of(page))
                places += (
                    (index, one.position) for one in letters if _job_of(one).offset == job.offset
                )
                start = page.next or stop
        return places

    async def settle(self, leader: Partition, request: m.SettleDeadLetters) -> m.Done:
        """Record that letters were redriven or purged, so that they are no longer listed."""
        runs = RunSet(decode_runs(request.runs))
        async with self._changing.exclusive((request.topic, request.partition)):
            start = 0
            while self._has_level and start < leader.end_position:
                letters, start = await _gather_among(leader, runs, start)
                await self.resolve(leader, letters, cast("ResolveAction", request.outcome))
            await self._mark(leader, runs, _SETTLE_REASONS[request.outcome])
        return m.Done(NO_REQUEST)

    async def redrive_or_purge(self, leader: Partition, request: m.ResolveDeadLetters) -> m.Counted:
        """Serve a `ResolveDeadLetters`."""
        runs = RunSet(RunSet(decode_runs(request.runs)).overlaps(0, leader.end_position))
        change = self._purge if request.outcome == "purged" else self._redrive
        count = 0
        start = 0
        async with self._changing.exclusive((request.topic, request.partition)):
            leader = await self._with_group(leader)
            while start < leader.end_position:
                letters, start = await _gather_among(leader, runs, start)
                count += await change(leader, letters) if letters else 0
        return m.Counted(NO_REQUEST, count)

    async def _with_group(self, leader: Partition) -> Partition:
        """Create the redrive group, whose start time is part of each stand-in's id."""
        if REDRIVE_GROUP not in leader.groups:
            await self._mark(leader, (), SettleReason.ACKED)
        return self._broker.partition(leader.id.topic, leader.id.partition)

    async def _mark(
        self, leader: Partition, runs: Collection[Run] | RunSet, reason: SettleReason
    ) -> None:
        """Durably mark letters as handled.

        Raises:
            NotLeader: another node has become the leader.
            Overloaded: the redrive group is being reset or deleted.
        """
        topic = leader.id.topic
        index = leader.id.partition
        async with self._consumers.changing.exclusive((topic, REDRIVE_GROUP)):
            self._consumers.locks.check((topic, REDRIVE_GROUP))
            await self._consumers.open(topic, REDRIVE_GROUP, "shared", "earliest")
            reply = Future[ChronosError | None]()
            found = self._broker.partition(topic, index)
            found.deliveries.group(REDRIVE_GROUP).purge(runs, reason, reply.set)
        if (error := await reply.get()) is not None:
            raise error
        found.deliveries.spare_hook(runs)

    async def _retry_page(self, leader: Partition, request: RetryLetters) -> m.DeadLettersRetried:
        """Retry the matching letters in one page of a partition."""
        name = request.topic
        index = request.partition
        if request.positions is None:
            runs = open_letters(leader, 0)
            extent = [(index, runs[0][0], runs[-1][1])] if runs else []
            return m.DeadLettersRetried(NO_REQUEST, 0, 0, extent)
        start, stop = request.positions
        wanted = Selection(None if request.ids is None else frozenset(request.ids), request.group)
        async with self._changing.exclusive((name, index)):
            leader = await self._with_group(leader)
            letters, start = await _gather(leader, wanted.of, start, stop, request.limit)
            counts = await self._retry(leader, letters)
        remaining = [(index, start, stop)] if start < stop else []
        return m.DeadLettersRetried(NO_REQUEST, *counts, remaining)

    async def _retry(self, leader: Partition, letters: list[Letter]) -> tuple[int, int]:
        """Retry open letters. Return how many those were, and how many stay listed."""
        letters = await self._unsent(leader, letters, are_copies=False)
        words = await self.resolve(leader, letters, "rerun")
        unnamed = _having(words, "unnamed")
        copies = self._stand_ins(leader, are_copies=True)._replace(with_own_ids=unnamed)
        modes = {group.group: group.mode for group in self._broker.groups(copies.source.name)}
        unfit = _having(words, "unfit") | unnamed
        # A fetch hides targeted events.
        native = (one for one in letters if modes.get(one.group, KAFKA_MODE) != KAFKA_MODE)
        copied = await copies.publish(one for one in native if one.position in unfit)
        skipped = unfit - copied
        superseded = _having(words, "superseded")
        handled = [one for one in letters if one.position not in skipped]
        await self._finish(leader, handled, copied | superseded)
        return len(handled) - len(superseded), len(skipped)

    async def _redrive(self, leader: Partition, letters: list[Letter]) -> int:
        letters = await self._unsent(leader, letters, are_copies=True)
        words = await self.resolve(leader, letters, "rerun", dry_run=True)
        failed = (one for one in letters if words[one.position] not in {"passed", "superseded"})
        sent = await self._stand_ins(leader, are_copies=False).publish(failed)
        await self._finish(leader, letters, sent | _having(words, "superseded"))
        return len(sent)

    async def _purge(self, leader: Partition, letters: list[Letter]) -> int:
        if leader.id.topic.removesuffix(SUFFIX) in self._metadata.view.topics:
            letters = await self._unsent(leader, letters, are_copies=True)
            letters = await self._unsent(leader, letters, are_copies=False)
        words = await self.resolve(leader, letters, "purged")
        await self._mark(leader, _runs_of(letters), SettleReason.PURGED)
        return sum(word != "passed" for word in words.values())

    async def _unsent(
        self, leader: Partition, letters: list[Letter], *, are_copies: bool
    ) -> list[Letter]:
        """Finish the letters that an interrupted change has published, and return the others."""
        if not leader.outcomes.is_backfilled:
            letters = await self.unlist_repeated(leader, letters)
        if sent := await self._stand_ins(leader, are_copies=are_copies).find(letters):
            await self._finish(leader, [one for one in letters if one.position in sent], sent)
        return [one for one in letters if one.position not in sent]

    async def _finish(self, leader: Partition, letters: list[Letter], replaced: set[int]) -> None:
        """Mark letters as handled. Other events stand in for the jobs of the `replaced` positions."""
        await self.resolve(leader, [one for one in letters if one.position in replaced], "redriven")
        await self._mark(leader, _runs_of(letters), SettleReason.ACKED)

    def _stand_ins(self, leader: Partition, *, are_copies: bool) -> StandIns:
        source = self._broker.topic(leader.id.topic.removesuffix(SUFFIX))
        return StandIns(self._router, leader, source, are_copies)

    async def unlist_repeated(self, leader: Partition, letters: Sequence[Letter]) -> list[Letter]:
        """Mark the letters of the jobs that 0.12.0 has repeated, and return the others."""
        words = await self.resolve(leader, letters, "repeated")
        if repeated := [one for one in letters if words[one.position] != "unfit"]:
            await self._mark(leader, _runs_of(repeated), SettleReason.ACKED)
        return [one for one in letters if words[one.position] == "unfit"]

    @property
    def _has_level(self) -> bool:
        return self._broker.feature_level >= ResolveJobs.level

    async def resolve(
        self,
        leader: Partition,
        letters: Sequence[Letter],
        action: ResolveAction,
        *,
        dry_run: bool = False,
    ) -> dict[int, Resolution]:
        """Have the jobs of some letters changed, and return the resolutions by position."""
        words: dict[int, Resolution] = {one.position: "unfit" for one in letters}
        info = self._metadata.view.topics.get(leader.id.topic.removesuffix(SUFFIX))
        if info is None or not self._has_level:
            return words
        shares = await by_target(leader, filter(_has_job, letters), partial(partition_of_job, info))

        async def resolve(target: int) -> None:
            own = shares[target]
            request = ResolveJobs(info.name, target, action, list(map(_job_of, own)), dry_run)
            leader.check_serving()  # The next leader may be resolving the letters.
            done = zip(own, (await self._router.call(request)).resolutions, strict=True)
            words.update((letter.position, word) for letter, word in done)

        await run_each(shares, resolve, len(shares))
        return words


def _having(words: dict[int, Resolution], wanted: Resolution) -> set[int]:
    return {position for position, word in words.items() if word == wanted}


def _runs_of(letters: Iterable[Letter]) -> RunSet:
    return RunSet((one.position, one.position + 1) for one in letters)


def _has_job(letter: Letter) -> bool:
    """Tell whether a letter names a delivery. One of a transaction's failed effects does not."""
    return letter.failure is not None and min(letter.failure.offset, letter.failure.attempts) >= 0


def _job_of(letter: Letter) -> FailedJob:
    assert letter.failure is not None
    names = letter.original_id.encode(), letter.group, letter.batch.message_id(letter.row)
    return FailedJob(letter.failure.offset, *names, min(letter.failure.attempts, ATTEMPTS_MAX))


async def _gather_among(leader: Partition, runs: RunSet, start: int) -> tuple[list[Letter], int]:
    """Do as `_gather` for the letters at some positions."""

    def select(page: m.DeadLettersPage) -> list[Letter]:
        return [one for one in Selection().of(page) if one.position in runs]

    if not (left := runs.overlaps(start, leader.end_position)):
        return [], leader.end_position
    return await _gather(leader, select, left[0][0], left[-1][1], MAX_PAGE_ROWS)


async def _gather(
    leader: Partition,
    select: Callable[[m.DeadLettersPage], list[Letter]],
    start: int,
    stop: int,
    limit: int,
) -> tuple[list[Letter], int]:
    """Return the next open letters that are selected, and where to go on. A page is one step."""
    found: list[Letter] = []
    nbytes = 0
    runs = 0
    for number in range(_RETRY_PAGES):
        if number:
            await leader.give_way()
        page = await read_page(leader, start, stop - start)
        letters = [letter for letter in select(page) if letter.position < stop]
        room = limit - len(found)
        start = letters[room].position if len(letters) > room else page.next or stop
        found += letters[:room]
        nbytes += len(page.batch)
        runs += sum(one.position + 1 < other.position for one, other in pairwise(letters))
        if start >= stop or len(letters) >= room or nbytes >= STEP_BYTES or runs >= _GATHERED_RUNS:
            break
    return found, start


async def read_page(leader: Partition, position: int, limit: int) -> m.DeadLettersPage:
    """Return up to `limit` letters that are not yet handled, starting at `position`."""
    runs = _first(min(limit, _LETTERS_MAX), open_letters(leader, position))
    if not runs:
        empty = memoryview(b"")
        return m.DeadLettersPage(NO_REQUEST, empty, empty, empty, empty, None)
    grants = [Grant(start, stop, 1) for start, stop in runs]
    group = leader.groups.get(REDRIVE_GROUP)
    since_ms = None if group is None else group.since_ms
    due, pages = await leader.events.at_positions(runs, FRAME_BYTES, skip_lost=True)
    frames = deliveries(
        Loaded(due, [Slice(page, 0, page.batch.count) for page in pages]),
        grants,
        leader.events.visible,
        subscription=0,
        partition=leader.id.partition,
        sent_ms=0,
        lease_ms=0,
        expiry=ExpiryFilter(None),
    )
    frame = next(iter(frames)).frame
    next_position = frame.positions.cast("q")[-1] + 1
    more = next_position if open_letters(leader, next_position) else None
    published = leader.times.column_to_clock(frame.published)
    return m.DeadLettersPage(
        NO_REQUEST, frame.positions, frame.offsets, published, frame.batch, more, since_ms
    )


async def read_last_page(leader: Partition, request: ListLastLetters) -> m.DeadLettersPage:
    """Return the last unhandled letters below a position: as many as fit, in position order."""
    before = leader.end_position if request.before is None else request.before
    limit = min(request.limit, _LETTERS_MAX)
    while True:
        runs = [(start, min(stop, before)) for start, stop in open_letters(leader, 0)]
        mirrored = _first(limit, [(-stop, -start) for start, stop in runs[::-1] if start < stop])
        if not mirrored:
            return await read_page(leader, 0, 0)
        count = sum(stop - start for start, stop in mirrored)
        start = -mirrored[-1][1]
        page = await read_page(leader, start, count)
        if count == 1 or page.next is None or page.next >= -mirrored[0][0]:
            return replace(page, next=start if start > runs[0][0] else None)
        limit = max(1, min(count - 1, len(page.positions.cast("q"))))


def open_letters(partition: Partition, position: int) -> list[Run]:
    """Return the dead letters that are still open: neither sent again nor purged.

    The result lists ranges of positions, starting at `position`.
    """
    end = partition.end_position
    position = max(position, partition.first_position)
    if position >= end:
        return []
    group = partition.groups.get(REDRIVE_GROUP)
    return [(position, end)] if group is None else group.cursor.unsettled(position, end)


def _first(limit: int, runs: Sequence[Run]) -> list[Run]:
    """Return the first `limit` integers of a list of half-open ranges, again as ranges."""
    taken: list[Run] = []
    for start, stop in runs:
        if limit <= 0:
            break
        taken.append((start, min(stop, start + limit)))
        limit -= taken[-1][1] - start
    return taken
