"""Listing, retrying, redriving (republishing) and purging of dead letters.

A redrive republishes the event, then marks the dead letter as handled. The new event's id is
derived from the dead letter, so repeating an interrupted redrive creates no duplicates.
"""

import hashlib
import logging
import math
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise
from typing import Any, Final, Self, TypeAlias

import anyio
from msgspec.structs import asdict

from chronosdb.client.consuming.runs import encode_runs, runs_of
from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.publisher import IN_FLIGHT_BYTES, publish_request
from chronosdb.client.runtime.concurrency import PARTITIONS_AT_ONCE
from chronosdb.client.topics import Topics
from chronosdb.common.arguments import check_count, check_name, check_rate, time_ms
from chronosdb.common.json_payload import decode_json
from chronosdb.wire import Row, encode_batch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.effects import Verb
from chronosdb.wire.errors import ChronosError, NotFound
from chronosdb.wire.event import MessageId, MetaValue, Time, check_message_id
from chronosdb.wire.letters import (
    ORIGINAL_ID,
    REDRIVE_PREFIX,
    SUFFIX,
    FailureInfo,
    Letter,
    Selection,
    dead_letter_topic,
    with_original_id,
)
from chronosdb.wire.limits import MAX_TIME_MS
from chronosdb.wire.messages.dead_letters import MAX_RETRY_IDS, LetterRange
from chronosdb.wire.meta import decode_meta
from chronosdb.wire.tasks import check_task

# Not under "chronosdb.client", which is silent unless the application configures logging.
logger = logging.getLogger("chronosdb.dlq")

#: The ids and the ranges of a retry request; None selects all.
_RetryBatch: TypeAlias = tuple[list[str] | None, list[LetterRange] | None]

PAGE_ROWS: Final = 1000
#: Pages are joined, so that they share their commits, until they have `PAGE_ROWS` letters, these
#: bytes, or these runs of positions. A node marks the runs in one step.
_JOINED_BYTES: Final = 1024 * 1024
_JOINED_RUNS: Final = 64

#: Batches per second in a rate-limited retry or redrive.
_BATCHES_PER_SECOND: Final = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetter:
    """An event that exhausted its delivery attempts, with the details of the failure."""

    #: The id in the dead-letter topic.
    id: str
    #: The location, id and due time of the original event.
    topic: str
    partition: int
    offset: int
    message_id: str
    schedule_ts: int
    #: The group that failed, and why. Empty for events published directly to the `.dlq` topic.
    group: str
    reason: str
    attempts: int
    #: When the event was dead-lettered, in epoch ms.
    failed_ts: int
    payload: bytes
    #: Malformed headers appear as raw bytes under "undecodable".
    meta: dict[str, MetaValue]
    key: bytes | None
    #: The last attempt's exception, where it was raised, and its traceback; empty if unknown.
    error_type: str = ""
    error_place: str = ""
    traceback: str = ""

    def json(self) -> Any:
        """Decode the payload as JSON; raise ValueError if it is not JSON."""
        return decode_json(self.payload, self.message_id)


@dataclass(frozen=True, slots=True)
class Found:
    """A dead letter, its location in the dead-letter topic, and the event to republish for it."""

    partition: int
    position: int
    letter: DeadLetter
    row: Row


class Pages:
    """An iterator over pages of matching dead letters, oldest first within each partition."""

    # Not an async generator, which callers that stop early would have to close.
    def __init__(
        self,
        cluster: Cluster,
        topics: Topics,
        topic: str,
        selection: Selection,
        *,
        create_group: bool = False,
        joined: bool = False,
    ) -> None:
        self._is_joined = joined
        #: The size of the last page that was read.
        self._page_bytes = 0
        self._cluster = cluster
        self._topics = topics
        self._topic = check_name("topic", topic)
        self._name = dead_letter_topic(topic)
        self._filter = selection
        #: Whether to create the redrive group in partitions with matches; see `_found`.
        self._create_group = create_group
        #: The (partition, position) pairs left to read; None before the first page.
        self._places: deque[tuple[int, int]] | None = None
        self._first_pages: dict[int, m.DeadLettersPage] = {}

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[Found]:
        found = await self._next_page()
        nbytes = self._page_bytes
        while self._is_joined and self._may_join(found) and nbytes < _JOINED_BYTES:
            found += await self._next_page()
            nbytes += self._page_bytes
        return found

    def _may_join(self, found: list[Found]) -> bool:
        """Tell whether the same partition has a further page, for which `found` has room."""
        if not (found and self._places) or self._places[0][0] != found[0].partition:
            return False
        gaps = sum(one.position + 1 < other.position for one, other in pairwise(found))
        return len(found) < PAGE_ROWS and gaps < _JOINED_RUNS

    async def _next_page(self) -> list[Found]:
        if self._places is None:
            self._places = deque((partition, 0) for partition in range(await self._partitions()))
        if not self._places:
            raise StopAsyncIteration
        partition, position = self._places[0]
        request = m.ListDeadLetters(0, self._name, partition, position, PAGE_ROWS)
        is_read_ahead = partition in self._first_pages
        page = await (self._cluster.call(request) if position else self._first_page(partition))
        found = _letters(self._name, partition, page, self._filter)
        # A redrive must not publish what has been purged or erased since a page was read ahead.
        if found and self._create_group and (is_read_ahead or page.since_ms is None):
            if page.since_ms is None:
                # Redrive ids depend on the group's creation time, so create the group first. A
                # request that settles no letters does just that.
                nothing = encode_runs(())
                await self._cluster.call(
                    m.SettleDeadLetters(0, self._name, partition, nothing, "redriven")
                )
            page = await self._cluster.call(request)
            found = _letters(self._name, partition, page, self._filter)
        self._page_bytes = len(page.batch)
        self._places.popleft()
        if page.next is not None:
            self._places.appendleft((partition, page.next))
        return found

    async def _first_page(self, partition: int) -> m.DeadLettersPage:
        """Return a partition's first page, which is read together with those of the next ones."""
        assert self._places is not None
        if partition not in self._first_pages:
            following = [one for one, _ in islice(self._places, PARTITIONS_AT_ONCE)]
            requests = [m.ListDeadLetters(0, self._name, one, 0, PAGE_ROWS) for one in following]
            pages = await self._cluster.call_each(requests)
            self._first_pages = dict(zip(following, pages, strict=True))
        return self._first_pages.pop(partition)

    async def _partitions(self) -> int:
        """Return the partition count of the dead-letter topic, or 0 if it does not exist yet."""
        try:
            return (await self._topics.describe(self._name)).partitions
        except NotFound:
            await self._topics.describe(self._topic)  # Raises if the topic itself is missing.
            return 0


class Letters:
    """An async iterator that yields dead letters one at a time, up to an optional limit."""

    def __init__(self, pages: Pages, limit: int | None) -> None:
        self._pages = pages
        self._left = limit
        self._waiting: deque[DeadLetter] = deque()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> DeadLetter:
        if self._left == 0:
            raise StopAsyncIteration
        while not self._waiting:
            self._waiting.extend(found.letter for found in await anext(self._pages))
        if self._left is not None:
            self._left -= 1
        return self._waiting.popleft()


def _letters(topic: str, partition: int, page: m.DeadLettersPage, wanted: Selection) -> list[Found]:
    return [_found(topic, partition, letter, page.since_ms) for letter in wanted.of(page)]


def _found(topic: str, partition: int, stored: Letter, since_ms: int | None) -> Found:
    """Convert a stored letter to a `DeadLetter`, and build the event that would redrive it.

    `since_ms` is when the redrive group was created or last reset.
    """
    batch = stored.batch
    i = stored.row
    key = batch.key(i)
    payload = batch.payload(i)
    failure = stored.failure or FailureInfo(
        "", "", 0, topic.removesuffix(SUFFIX), partition, stored.offset, stored.id, batch.due[i]
    )
    letter = DeadLetter(
        **asdict(failure),
        id=stored.id,
        failed_ts=stored.failed_ms,
        payload=payload,
        meta=decode_meta(stored.meta),
        key=key,
    )
    # The id is the same for each attempt to redrive the letter, until the group is reset.
    origin = (topic, partition, stored.offset, stored.failed_ms, since_ms, batch.message_id(i))
    # A stored redrive may lack this header. Hash its name too, or the same id with different content
    # would be a conflict.
    whole = (*origin, ORIGINAL_ID)
    new_id = REDRIVE_PREFIX + hashlib.blake2b(repr(whole).encode(), digest_size=16).hexdigest()
    # An event that a transaction failed to publish has no offset, and may not be due yet.
    is_early = failure.offset < 0 and stored.failed_ms < failure.schedule_ts <= MAX_TIME_MS
    due_ms = failure.schedule_ts if is_early else NOW
    meta = with_original_id(stored.meta, failure.message_id)
    row = Row(new_id.encode(), due_ms, key or b"", meta, payload, RELATIVE)
    return Found(partition, stored.position, letter, row)


class _RateLimit:
    """Spaces out batches of events to keep to a rate per second; None means no limit."""

    def __init__(self, rate: float | None) -> None:
        self._rate = math.inf if rate is None else check_rate(rate)
        self._next_s = -math.inf
        self.batch_size = max(1, int(min(PAGE_ROWS, self._rate / _BATCHES_PER_SECOND)))

    async def wait(self) -> None:
        """Wait until the next batch may start."""
        await anyio.sleep_until(self._next_s)
        self._next_s = anyio.current_time()

    def sent(self, count: int) -> None:
        """Delay the next batch by the time allotted to `count` events."""
        self._next_s += count / self._rate


class DeadLetters:
    """Dead-letter management, available as `Client.dlq`.

    `topic` may name the original topic or its dead-letter topic, and an id may be the dead letter's
    or the original event's. Retried, redriven and purged dead letters are no longer listed. To
    restore them, call `reset_group("<topic>.dlq", "chronos.redrive", to="earliest")`.

    Letters are selected by `ids`, the `group` that failed, the exact `reason`, the job's name
    `task`, and the period [since, before) in which they failed.
    """

    def __init__(self, cluster: Cluster, topics: Topics, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._cluster = cluster
        self._topics = topics

    def list(
        self,
        topic: str,
        *,
        group: str | None = None,
        reason: str | None = None,
        before: Time | None = None,
        since: Time | None = None,
        task: str | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[DeadLetter]:
        """Iterate over a topic's dead letters, oldest first within each partition.

        Raises:
            NotFound: no such topic.
        """
        checked = None if limit is None else check_count("limit", limit, 1, 2**63 - 1)
        wanted = self._select(None, group, reason, before, since=since, task=task)
        return Letters(self._pages(topic, wanted), checked)

    async def inspect(self, topic: str, message_id: MessageId) -> DeadLetter | None:
        """Return the first dead letter with this id, or None.

        Raises:
            NotFound: no such topic.
        """
        async for page in self._pages(topic, self._select([message_id], None, None, None)):
            for found in page:
                return found.letter
        return None

    async def retry(
        self,
        topic: str,
        *,
        ids: Iterable[MessageId] | None = None,
        group: str | None = None,
        reason: str | None = None,
        before: Time | None = None,
        since: Time | None = None,
        task: str | None = None,
        rate: float | None = None,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Run the jobs of dead letters again in the groups that failed, and return their number.

        Each job is due immediately and may fail `max_attempts` times again, while its attempts go on
        counting. An interrupted retry is safe to repeat. Letters whose group no longer exists stay
        listed, and a warning is logged.

        Args:
            topic: The topic whose dead letters are retried.
            ids: Retry only these letters.
            group: Retry only this group's letters.
            reason: Retry only the letters with exactly this reason.
            before: Retry only the events that failed before this time.
            since: Retry only the events that failed at or after this time.
            task: Retry only the jobs of this name.
            rate: The maximum number of events per second.
            progress: Called after each batch with the number retried so far.

        Raises:
            NotFound: no such topic or group.
            InvalidArgument: an argument is invalid.
        """
        rate_limit = _RateLimit(rate)
        request = partial(
            m.RetryDeadLetters,
            topic=check_name("topic", topic),
            group=None if group is None else check_name("group", group),
            limit=rate_limit.batch_size,
        )
        retried = skipped = 0
        for some, extent in await self._retry_batches(
            topic, self._select(ids, group, reason, before, since=since, task=task)
        ):
            remaining = extent
            while remaining is None or remaining:
                await rate_limit.wait()
                done = await self._cluster.call(request(0, ids=some, remaining=remaining))
                rate_limit.sent(done.retried)
                retried = retried + done.retried
                skipped = skipped + done.skipped
                remaining = done.remaining
                if progress is not None:
                    progress(retried)
        if skipped:
            logger.warning(
                "%d dead letter(s) of topic %s cannot be retried, because they are too large,"
                " or their group is gone or is now a Kafka group; redrive or purge them",
                skipped,
                topic,
            )
        return retried

    async def redrive(
        self,
        topic: str,
        *,
        ids: Iterable[MessageId] | None = None,
        group: str | None = None,
        reason: str | None = None,
        before: Time | None = None,
        since: Time | None = None,
        task: str | None = None,
        rate: float | None = None,
    ) -> int:
        """Republish dead letters to their original topic, and return their number.

        The events are due immediately and get new ids; the header "chronos.original_id" has the old
        one. Every group receives them, and a warning is logged if that includes groups other than
        the one that failed: use `retry` to avoid this. An interrupted redrive is safe to repeat.
        `rate` limits the events per second.
        An event that a transaction failed to publish keeps its due time.

        Raises:
            NotFound: no such topic.
            InvalidArgument: `rate` is not a positive number.
        """
        rate_limit = _RateLimit(rate)
        count = 0
        # Do not trust the topic in a letter's headers, which anyone who may publish to the
        # dead-letter topic can set.
        source = check_name("topic", topic).removesuffix(SUFFIX)
        wanted = self._select(ids, group, reason, before, since=since, task=task)
        async for letters in self._pages(topic, wanted, create_group=True, joined=rate is None):
            page = _events_among(letters)
            if page and not count:
                await self._warn_of_other_groups(source, page[0].letter)
            for start in range(0, len(page), rate_limit.batch_size):
                portion = page[start : start + rate_limit.batch_size]
                await rate_limit.wait()
                rate_limit.sent(len(portion))
                await self._publish(source, portion)
                await self._settle(topic, portion, "redriven")
                count += len(portion)
        return count

    async def purge(
        self,
        topic: str,
        *,
        ids: Iterable[MessageId] | None = None,
        group: str | None = None,
        reason: str | None = None,
        before: Time | None = None,
        since: Time | None = None,
        task: str | None = None,
    ) -> int:
        """Discard dead letters, and return their number.

        All are discarded unless you select some.

        Raises:
            NotFound: no such topic.
            TypeError: `before` is a naive datetime.
        """
        count = 0
        async for page in self._pages(
            topic, self._select(ids, group, reason, before, since=since, task=task), joined=True
        ):
            await self._settle(topic, page, "purged")
            count += len(page)
        return count

    def _select(
        self,
        ids: Iterable[MessageId] | None,
        group: str | None,
        reason: str | None,
        before: Time | None,
        *,
        since: Time | None = None,
        task: str | None = None,
    ) -> Selection:
        if isinstance(ids, str):  # A str would be iterated character by character.
            raise TypeError(f"ids must be a collection such as [{ids!r}], not a str")
        if not isinstance(reason, str | None):
            raise TypeError(f"reason must be a str, not {type(reason).__name__}")
        return Selection(
            None if ids is None else frozenset(map(str, ids)),
            group,
            reason,
            before_ms=None if before is None else time_ms("before", before, self._now_ms),
            since_ms=None if since is None else time_ms("since", since, self._now_ms),
            task=None if task is None else check_task(task),
        )

    async def _retry_batches(self, topic: str, wanted: Selection) -> Sequence[_RetryBatch]:
        """Split a selection of dead letters into the arguments of retry requests.

        Such a request can select only by id, group and position. So any other selection
        is first listed here, and turned into ids.
        """
        if wanted == Selection(wanted.ids, wanted.group):
            return [(some, None) for some in _id_batches(wanted.ids)]
        # List all letters before retrying any, so that an event that fails again is not retried
        # twice.
        return [
            (some, [(page[0].partition, page[0].position, page[-1].position + 1)])
            async for page in self._pages(topic, wanted)
            for some in _id_batches(frozenset(found.letter.id for found in page))
        ]

    def _pages(
        self, topic: str, selection: Selection, *, create_group: bool = False, joined: bool = False
    ) -> Pages:
        return Pages(
            self._cluster, self._topics, topic, selection, create_group=create_group, joined=joined
        )

    async def _warn_of_other_groups(self, topic: str, letter: DeadLetter) -> None:
        """Log a warning if a redrive also reaches groups other than the one that failed."""
        try:
            reply = await self._cluster.call(m.ListGroups(0, topic))
        except ChronosError:
            return  # The warning is not worth failing the redrive for.
        if letter.offset < 0:
            return  # A transaction failed to publish it, so no group has seen it.
        if others := [group.name for group in reply.groups if group.name != letter.group]:
            logger.warning(
                "redriven events of topic %s also go to groups that may have handled them already"
                " (%s); retry dead letters instead to reach only the group that failed",
                topic,
                ", ".join(others),
            )

    async def _publish(self, topic: str, letters: Sequence[Found]) -> None:
        await self._topics.routed(topic, partial(self._publish_to, topic, letters))

    async def _publish_to(self, topic: str, letters: Sequence[Found], partitions: int) -> None:
        """Publish the redriven events of `letters`, with one batch for each partition."""
        rows: defaultdict[int, list[Row]] = defaultdict(list)
        for found in letters:
            number = partition_for(found.letter.key, found.row.message_id, partitions)
            rows[number].append(found.row)
        batches = [
            (Partition(topic, number), memoryview(encode_batch(some)))
            for number, some in rows.items()
        ]
        requests = (
            (where, publish_request(where, partitions, batch), len(batch))
            for where, batch in batches
        )
        await self._cluster.call_all(requests, m.Published, IN_FLIGHT_BYTES)

    async def _settle(self, topic: str, letters: Sequence[Found], outcome: str) -> None:
        """Mark letters as "redriven" or "purged", so that they are no longer listed."""
        positions: defaultdict[int, list[int]] = defaultdict(list)
        for found in letters:
            positions[found.partition].append(found.position)
        for number, some in positions.items():
            runs = encode_runs(runs_of(some))
            await self._cluster.call(
                m.SettleDeadLetters(0, dead_letter_topic(topic), number, runs, outcome)
            )


def _events_among(letters: Sequence[Found]) -> list[Found]:
    """Leave out the failed cancels and reschedules of transactions, which are not events."""
    changes = {Verb.CANCEL.label, Verb.RESCHEDULE.label}
    events = [found for found in letters if found.letter.group not in changes]
    if skipped := len(letters) - len(events):
        logger.warning(
            "%d dead letter(s) are failed cancels or reschedules, which cannot be redriven; repeat"
            " them yourself if needed, and purge them",
            skipped,
        )
    return events


def _id_batches(ids: frozenset[str] | None) -> Sequence[list[str] | None]:
    """Split ids into lists that each fit in a request. None, which selects all, is one batch."""
    if ids is None:
        return [None]
    checked = sorted(check_message_id(one).decode() for one in ids)
    return [checked[at : at + MAX_RETRY_IDS] for at in range(0, len(checked), MAX_RETRY_IDS)]
