"""Lists dead letters, retries them, and marks them as handled.

A consumer group without members, the redrive group, tracks which letters have been handled. It is
created on first use. Marking a letter writes a SETTLE record for that group, and resetting the
group makes all letters unhandled again.

The leader of a dead-letter partition first has the letters' jobs changed (`resolving.py`), and then
marks the letters. If a job is gone, or cannot be run again in its place, a retry publishes a *copy*:
a targeted event, which only the group that failed receives. A copy's id is derived from its letter.
So a retry that is interrupted and repeated, or run twice at once, runs each job once.
"""

import hashlib
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.fired.resolving import resolve_jobs
from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.groups.kafka.values import MODE as KAFKA_MODE
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.ancestry import Ancestry
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.runs import decode_runs
from chronosdb.node.partition.stored.delivery import FRAME_BYTES, Loaded, deliveries
from chronosdb.node.partition.stored.expiry import ExpiryFilter
from chronosdb.node.partition.stored.reader import Slice
from chronosdb.node.partition.stored.records import Run, SettleReason
from chronosdb.node.peers.fanout_messages import NO_REQUEST, ListLastLetters, RetryLetters
from chronosdb.node.peers.task_messages import FailedJob, ResolveAction, ResolveJobs
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.node.runtime.scheduling.heavy_work import STEP_BYTES
from chronosdb.raft import TopicInfo
from chronosdb.sched import Grant, RunSet
from chronosdb.sched.retry import ATTEMPTS_MAX
from chronosdb.wire import EventBatch, Row, encode_batch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE, TARGETED
from chronosdb.wire.errors import ChronosError, InvalidArgument, NotFound
from chronosdb.wire.letters import SUFFIX, Letter, Selection, dead_letter_topic
from chronosdb.wire.limits import MAX_PAGE_ROWS
from chronosdb.wire.messages import REDRIVE_GROUP
from chronosdb.wire.messages.dead_letters import LetterRange
from chronosdb.wire.text import text_id

logger = logging.getLogger(__name__)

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
        action: ResolveAction = "purged" if request.outcome == "purged" else "redriven"
        start = 0
        while self._has_level and (left := runs.overlaps(start, leader.end_position)):
            page = await read_page(leader, left[0][0], min(MAX_PAGE_ROWS, left[-1][1] - left[0][0]))
            letters = [one for one in Selection().of(page) if one.position in runs]
            await self.resolve(leader, letters, action)
            start = page.next or leader.end_position
        await self._mark(leader, runs, _SETTLE_REASONS[request.outcome])
        return m.Done(NO_REQUEST)

    async def _mark(
        self, leader: Partition, runs: Collection[Run] | RunSet, reason: SettleReason
    ) -> int:
        """Durably mark letters as handled, and count those that no other request has marked.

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
            count = found.deliveries.group(REDRIVE_GROUP).purge(runs, reason, reply.set)
        if (error := await reply.get()) is not None:
            raise error
        found.deliveries.spare_hook(runs)
        return count

    async def _retry_page(self, leader: Partition, request: RetryLetters) -> m.DeadLettersRetried:
        """Retry the matching letters in one page of a partition."""
        name = request.topic
        index = request.partition
        if request.positions is None:
            runs = open_letters(leader, 0)
            extent = [(index, runs[0][0], runs[-1][1])] if runs else []
            return m.DeadLettersRetried(NO_REQUEST, 0, 0, extent)
        start, stop = request.positions
        settle = partial(self._mark, leader, reason=SettleReason.ACKED)
        await settle(())  # Creates the redrive group, whose start time is part of each copy's id.
        leader = self._broker.partition(name, index)
        letters, start = await _gather(leader, request, start, stop)
        if not leader.outcomes.is_backfilled:
            letters = await self.unlist_repeated(leader, letters)
        unfit = await self.resolve(leader, letters, "rerun")
        copied = await self._copy(leader, unfit)
        await self.resolve(leader, copied, "redriven")
        skipped = {one.position for one in unfit} - {one.position for one in copied}
        handled = (one.position for one in letters if one.position not in skipped)
        retried = await settle(RunSet((at, at + 1) for at in handled))
        remaining = [(index, start, stop)] if start < stop else []
        return m.DeadLettersRetried(NO_REQUEST, retried, len(skipped), remaining)

    async def unlist_repeated(self, leader: Partition, letters: Sequence[Letter]) -> list[Letter]:
        """Mark the letters of the jobs that 0.12.0 has repeated, and return the others."""
        others = await self.resolve(leader, letters, "repeated")
        if repeated := {one.position for one in letters} - {one.position for one in others}:
            await self._mark(leader, RunSet((at, at + 1) for at in repeated), SettleReason.ACKED)
        return others

    @property
    def _has_level(self) -> bool:
        return self._broker.feature_level >= ResolveJobs.level

    async def resolve(
        self, leader: Partition, letters: Sequence[Letter], action: ResolveAction
    ) -> list[Letter]:
        """Have the jobs of some letters changed, and return the letters whose jobs are unfit."""
        info = self._metadata.view.topics.get(leader.id.topic.removesuffix(SUFFIX))
        if info is None or not self._has_level:
            return list(letters)
        by_target = await _by_target(leader, filter(_has_job, letters), info)
        resolved = set[int]()

        async def resolve(target: int) -> None:
            own = by_target[target]
            request = ResolveJobs(info.name, target, action, list(map(_job_of, own)))
            done = zip(own, (await self._router.call(request)).resolutions, strict=True)
            resolved.update(letter.position for letter, word in done if word != "unfit")

        await run_each(by_target, resolve, len(by_target))
        return [letter for letter in letters if letter.position not in resolved]

    async def _copy(self, leader: Partition, letters: Sequence[Letter]) -> list[Letter]:
        """Copy the letters of native groups to their topic, and return those that were stored."""
        info = self._broker.topic(leader.id.topic.removesuffix(SUFFIX))
        modes = {group.group: group.mode for group in self._broker.groups(info.name)}
        # A fetch hides targeted events.
        native = (one for one in letters if modes.get(one.group, KAFKA_MODE) != KAFKA_MODE)
        redrive = leader.groups.get(REDRIVE_GROUP)
        copy = partial(_copy_of, leader.id.partition, redrive.since_ms if redrive else None)
        by_target = await _by_target(leader, native, info)
        stored: list[Letter] = []

        async def publish(target: int) -> None:
            stored.extend(await self._publish(info, target, by_target[target], copy))

        await run_each(by_target, publish, len(by_target))
        return stored

    async def _publish(
        self, info: TopicInfo, target: int, letters: list[Letter], copy: Callable[[Letter], Row]
    ) -> list[Letter]:
        """Publish copies in order, splitting a batch that is too large; return those stored."""
        batch = EventBatch(encode_batch(list(map(copy, letters))))
        try:
            await self._router.publish(info.name, target, batch, info.partitions)
        except InvalidArgument as error:
            if half := len(letters) // 2:
                first = await self._publish(info, target, letters[:half], copy)
                return first + await self._publish(info, target, letters[half:], copy)
            logger.warning(
                "cannot retry dead letter %r of topic %s: %s",
                letters[0].original_id,
                info.name,
                error,
            )
            return []
        return letters


async def _by_target(
    leader: Partition, letters: Iterable[Letter], topic: TopicInfo
) -> dict[int, list[Letter]]:
    by_target = defaultdict[int, list[Letter]](list)
    for at, letter in enumerate(letters):
        if at and not at % _LETTERS_MAX:
            await leader.give_way()
        by_target[_target(letter, topic)].append(letter)
    return by_target


def _has_job(letter: Letter) -> bool:
    """Tell whether a letter names a delivery. One of a transaction's failed effects does not."""
    return letter.failure is not None and min(letter.failure.offset, letter.failure.attempts) >= 0


def _job_of(letter: Letter) -> FailedJob:
    assert letter.failure is not None
    names = letter.original_id.encode(), letter.group, letter.batch.message_id(letter.row)
    return FailedJob(letter.failure.offset, *names, min(letter.failure.attempts, ATTEMPTS_MAX))


async def _gather(
    leader: Partition, request: RetryLetters, start: int, stop: int
) -> tuple[list[Letter], int]:
    """Return the next letters that a request selects, and where to go on. A page is one step."""
    wanted = Selection(None if request.ids is None else frozenset(request.ids), request.group)
    found: list[Letter] = []
    nbytes = 0
    runs = 0
    for number in range(_RETRY_PAGES):
        if number:
            await leader.give_way()
        page = await read_page(leader, start, MAX_PAGE_ROWS)
        letters = [letter for letter in wanted.of(page) if letter.position < stop]
        room = request.limit - len(found)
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


def _target(letter: Letter, topic: TopicInfo) -> int:
    """Return the partition that holds the other events with a letter's key.

    Kafka producers hash keys differently, so ours decides only if the topic was created again.
    """
    original = letter.failure.partition if letter.failure else 0
    if letter.failed_ms >= topic.created_ms and 0 <= original < topic.partitions:
        name = letter.batch.key(letter.row) or letter.original_id.encode()
        offset = max(0, letter.failure.offset) if letter.failure else 0
        return Ancestry.of(topic).now_in(original, name, offset)
    return partition_for(
        letter.batch.key(letter.row), letter.original_id.encode(), topic.partitions
    )


def _copy_of(partition: int, since_ms: int | None, letter: Letter) -> Row:
    """Return the targeted event that retries a letter of a dead-letter partition."""
    batch = letter.batch
    i = letter.row
    name = retry_id(batch.message_id(i), (partition, letter.position, letter.failed_ms), since_ms)
    return Row(name, NOW, batch.key(i) or b"", batch.meta(i), batch.payload(i), RELATIVE | TARGETED)


def retry_id(letter_id: bytes, place: tuple[int, int, int], since_ms: int | None) -> bytes:
    """Return the id of the event that retries a letter.

    `place` is the letter's partition, position and time, and `since_ms` that of the redrive group.
    """
    origin = repr((*place, since_ms, letter_id.decode(errors="replace")))
    return b"retry-" + hashlib.blake2b(origin.encode(), digest_size=16).hexdigest().encode()
