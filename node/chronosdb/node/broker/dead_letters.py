"""Moves events that exhausted their delivery attempts to the topic `<topic>.dlq`.

The log first notes that the event was given up, so that no later leader delivers it again.
The copy is made durable before the original is marked as done, so an event is never lost. A crash
in between repeats the copy, which is deduplicated: its id derives from the consumer group's
identity and the event's delivery position.

Letters wait in *lanes*: queues with their own task, one per source partition, group and target
partition. An unreachable target therefore delays only its own letters. Deliveries to a group pause
while its queued letters use too much memory.
"""

import hashlib
import logging
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile
from typing import Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

import trio
from msgspec.structs import asdict

from chronosdb.node.broker.lanes import Lanes
from chronosdb.node.broker.router import Router
from chronosdb.node.partition.delivering.dead_letter_queue import DeadLetter, DeadLetterQueue
from chronosdb.node.partition.notes import read_notes
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.stored.targeted import as_published
from chronosdb.node.runtime import errors
from chronosdb.node.runtime.concurrency.future import await_callback
from chronosdb.raft import TopicInfo
from chronosdb.wal import WalError
from chronosdb.wire import EventBatch, Row, encode_batch, partition_for
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.errors import ChronosError, Conflict
from chronosdb.wire.letters import SUFFIX, FailureInfo, with_failure_info
from chronosdb.wire.messages import ErrorTrace
from chronosdb.wire.text import printable

logger = logging.getLogger(__name__)

_RETRY_S: Final = 1.0

#: Letters per publish. A handler that rejects everything outpaces one fsync per letter.
_BATCH_LETTERS: Final = 256
_BATCH_BYTES: Final = 256 * 1024


class Topics(Protocol):
    """The part of the broker that the dead-letter publisher needs."""

    async def dead_letter_topic(self, name: str) -> TopicInfo:
        """Return a dead-letter topic, creating it if necessary."""
        ...


class _Route(NamedTuple):
    source: Partition
    group: str
    since_ms: int
    #: The partition of the dead-letter topic; None until the event's key has been read.
    target: int | None


@dataclass(slots=True)
class _Lane:
    route: _Route
    #: Shared by all lanes to one target, so that an unreachable one ties up a single request.
    lock: trio.Lock
    sending: trio.Lock = field(default_factory=trio.Lock)
    letters: DeadLetterQueue = field(default_factory=DeadLetterQueue)
    batch_size: int = _BATCH_LETTERS
    charged_bytes: int = 0

    def charge(self) -> None:
        """Count this queue's current size in bytes against its consumer group's memory limit."""
        source, group, since_ms, _ = self.route
        source.deliveries.charge_letters(group, since_ms, self.letters.nbytes - self.charged_bytes)
        self.charged_bytes = self.letters.nbytes


class DeadLetterPublisher:
    """Publishes dead letters to their dead-letter topics, retrying until they are stored."""

    def __init__(self, topics: Topics, router: Router) -> None:
        self._topics = topics
        self._router = router
        self._lanes = Lanes[_Route, _Lane]()
        self._target_locks: WeakValueDictionary[tuple[str, int | None], trio.Lock] = (
            WeakValueDictionary()
        )

    def post(self, partition: Partition, letters: Sequence[DeadLetter]) -> None:
        """Queue a group's failed events for copying to the dead-letter topic.

        Each event is marked as done for the group once its copy is stored.
        """
        self._enqueue(_Route(partition, letters[0].group, letters[0].since_ms, None), letters)

    async def wait_for_sent(self, source: Partition) -> None:
        """Wait for the requests that are carrying a partition's dead letters."""
        for lane in list(self._lanes.values()):
            if lane.route.source is source:
                async with lane.sending:
                    pass

    def stop(self) -> None:
        """Stop publishing. The next leader publishes the letters that are left."""
        self._lanes.stop()

    async def run(self) -> None:
        """Publish queued dead letters to their dead-letter topics until stopped."""
        await self._lanes.run(self._drain)

    def _enqueue(self, route: _Route, letters: Sequence[DeadLetter]) -> None:
        lane = self._lanes.get(route)
        if lane is None:
            lock = self._target_locks.setdefault((route.source.id.topic, route.target), trio.Lock())
            lane = _Lane(route, lock)
            self._lanes.open(route, lane)
        lane.letters.extend(letters)
        lane.charge()

    async def _drain(self, lane: _Lane) -> None:
        """Publish one queue of dead letters until it is empty or its source partition stops.

        In the latter case, the partition's next leader publishes the remaining letters.
        """
        source = lane.route.source
        while lane.letters and not source.stopping:
            try:
                async with lane.lock, lane.sending:
                    stored = await self._send_batch(lane)
                if stored:
                    await await_callback(partial(source.deliveries.dead_lettered, stored))
                for letter in stored:
                    _log(source, letter, source.id.topic + SUFFIX)
            except ChronosError as error:
                if not source.stopping:
                    logger.warning(
                        "cannot publish dead letters of topic %s, will retry: %s",
                        source.id.topic,
                        error,
                    )
                    await trio.sleep(_RETRY_S)
            lane.charge()

    async def _send_batch(self, lane: _Lane) -> list[DeadLetter]:
        """Publish the next batch from a queue of dead letters, and return those that were stored.

        Raises:
            ChronosError: the publish failed; the letters stay in the queue.
        """
        source, _, _, target = lane.route
        if source.stopping:  # Its topic may be deleted: do not create a dead-letter topic for it.
            return []
        topic = await self._topics.dead_letter_topic(source.id.topic + SUFFIX)
        batch = {} if source.stopping else await self._take_batch(lane, topic.partitions)
        if target is None or not batch:
            return []
        letters = list(batch)
        try:
            await self._router.publish(
                topic.name, target, EventBatch(encode_batch([*batch.values()]))
            )
        except ChronosError as error:
            if error.retryable:
                # Probe with one letter: requests that time out pile up at the target.
                lane.batch_size = 1
                lane.letters.put_back(letters)
                raise
            if len(letters) > 1:  # Bisect to find the letter that is refused.
                lane.batch_size = len(letters) // 2
                lane.letters.put_back(letters)
                return []
            # A conflict means that it was stored before a crash, with another reason.
            if not isinstance(error, Conflict):
                lane.letters.extend(letters)
                raise
        lane.batch_size = min(2 * lane.batch_size, _BATCH_LETTERS)
        return letters

    async def _take_batch(self, lane: _Lane, partitions: int) -> dict[DeadLetter, Row]:
        """Take the next batch from a queue of dead letters.

        Each queue feeds one partition of the dead-letter topic. Events that belong in a different
        partition are moved to that partition's queue instead of being returned.

        Raises:
            ChronosError: the first event cannot be read; it was moved to the back of the queue.
        """
        route = lane.route
        letters = lane.letters.take(lane.batch_size)
        if route.target is None and partitions == 1:  # No need to read the keys.
            self._enqueue(route._replace(target=0), letters)
            return {}
        try:
            rows = await _copies(route.source, letters)
        except ChronosError:
            lane.letters.put_back(letters[1:])
            lane.letters.extend(letters[:1])
            raise
        lane.letters.put_back(letters[len(rows) :])
        by_target: defaultdict[int | None, dict[DeadLetter, Row]] = defaultdict(dict)
        for letter, row in zip(letters, rows, strict=False):
            if row is not None:
                by_target[partition_for(row.key or None, row.message_id, partitions)][letter] = row
        batch = by_target.pop(route.target, {})
        for target, others in by_target.items():
            self._enqueue(route._replace(target=target), list(others))
        return batch


def _log(source: Partition, letter: DeadLetter, name: str) -> None:
    """Log a letter without its reason, which may quote the job's data. Logs need no grant to read."""
    error = letter.error or ErrorTrace()
    cause = " at ".join(filter(None, (error.error_type, error.error_place)))
    logger.info(
        "partition %s/%d: moved the event at position %d of group %s to dead-letter topic %s"
        " after %d delivery attempts%s",
        source.id.topic,
        source.id.partition,
        letter.position,
        letter.group,
        name,
        letter.attempts,
        cause and f": {printable(cause)}",
    )


async def _copies(source: Partition, letters: Sequence[DeadLetter]) -> list[Row | None]:
    """Build the events to publish to the dead-letter topic, for as many `letters` as fit a batch.

    The result holds None in place of an event that was acked, erased or has expired meanwhile.

    Raises:
        ChronosError: the first event cannot be read.
    """
    wants = source.deliveries.wants_letter
    wanted = list(takewhile(wants, letters))
    if not wanted:  # Retention may have deleted these events.
        return [None for _ in takewhile(lambda letter: not wants(letter), letters)]
    runs = [(letter.position, letter.position + 1) for letter in wanted]
    try:
        due, pages = await source.events.at_positions(runs, _BATCH_BYTES)
        wanted = wanted[: sum(page.batch.count for page in pages)]
        wanted = [one if one.reason else await _with_reason(source, one) for one in wanted]
    except WalError as error:  # In a cluster, repair makes a later attempt succeed.
        raise errors.from_log_error(error) from None
    events = ((page.batch, i) for page in pages for i in range(page.batch.count))
    found = list(zip(wanted, events, due.offsets.tolist(), due.due_ms.tolist(), strict=False))
    for (letter, (batch, i), offset, _), run in zip(found, runs, strict=False):
        if wants(letter):
            group = source.deliveries.group(letter.group)
            expires_ms = batch.expires(i)
            if not source.may_show(offset):
                group.skip([run], SettleReason.PURGED)
            elif expires_ms is not None and not group.saved.is_rerun(letter.position):
                source.deliveries.end_expired(group, [run], expires_ms)
    return [
        _copy(source, letter, event, offset, due_ms) if wants(letter) else None
        for letter, event, offset, due_ms in found
    ]


async def _with_reason(source: Partition, letter: DeadLetter) -> DeadLetter:
    """Return a letter with the reason and the error of its event's last logged failure."""
    marks = await source.read(source.outcomes.marks, letter.position, letter.position + 1)
    last = [mark for mark in marks if mark.group == letter.group and mark.is_failure][-1:]
    for _, note, _ in await source.events.in_thread(lambda: list(read_notes(source, last))):
        if note.attempt >= letter.attempts:
            return replace(letter, reason=note.reason, error=note.error)
    return replace(letter, reason="the reason was lost in a restart or failover")


def _copy(
    source: Partition, letter: DeadLetter, event: tuple[EventBatch, int], offset: int, due_ms: int
) -> Row:
    """Copy an event for the dead-letter topic: the same key and payload, with extra headers."""
    _, original = as_published(*event)
    reruns = source.groups[letter.group].reruns
    first = reruns.get(letter.position) if reruns else None
    rerun = None if first is None else (first.attempt, first.due_ms)
    failure = FailureInfo(
        reason=letter.reason,
        group=letter.group,
        attempts=letter.attempts,
        topic=source.id.topic,
        partition=source.id.partition,
        offset=offset,
        message_id=original.message_id.decode(errors="replace"),
        schedule_ts=due_ms,
        **(asdict(letter.error) if letter.error else {}),
    )
    return Row(
        message_id=letter_id(source, letter.group, letter.position, rerun),
        due_ms=NOW,
        key=original.key,
        meta=with_failure_info(original.meta, failure),
        payload=original.payload,
        flags=RELATIVE,
    )


def letter_id(source: Partition, group: str, position: int, rerun: tuple[int, int] | None) -> bytes:
    """Return the id of a job's dead letter. `rerun` is the attempt and time of its last, if any."""
    partition = source.ancestry.fired_in(source.id.partition, position)
    since_ms = source.groups[group].since_ms
    origin = source.id.topic_id, partition, group, since_ms, position, *(rerun or ())
    return b"dlq-" + hashlib.blake2b(repr(origin).encode(), digest_size=16).hexdigest().encode()
