"""Lists, inspects, redrives and purges dead letters.

Dead letters: events that used up their attempts; looked at, sent once more, or given up.

Redriving is publishing and then settling. The new event's id is made from the dead letter, so that
whatever is cut short can be done again: the second time the event is a duplicate. It is none after the
redrive group was reset.
"""

from __future__ import annotations

import datetime as dt
import hashlib
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Self

import anyio

from chronosdb.client.arguments import check_count, check_name, check_rate
from chronosdb.client.checked_column import checked_column
from chronosdb.client.consuming.runs import Run, encode_runs, runs_of
from chronosdb.client.meta import decode_meta
from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.publishing.publisher import IN_FLIGHT_BYTES, publish_request
from chronosdb.client.results import text_id
from chronosdb.client.topics import Topics
from chronosdb.wire import EventBatch, Row, encode_batch, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.errors import NotFound
from chronosdb.wire.event import MetaValue, epoch_ms
from chronosdb.wire.letters import SUFFIX, Facts, dead_letter_topic, without_facts

#: Letters in one page.
PAGE_ROWS: Final = 1000

#: With a rate, letters go out in so many portions a second at most.
_PORTIONS_A_SECOND: Final = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetter:
    """An event that used up its attempts, as it was published."""

    #: The letter's own id, in the dead-letter topic.
    id: str
    #: The event: where it was, and its id there.
    topic: str
    partition: int
    offset: int
    message_id: str
    schedule_ts: int
    #: Who could not handle it, and why; empty for what a user put into the topic.
    group: str
    reason: str
    attempts: int
    #: Epoch ms at which it was given up.
    failed_ts: int
    payload: bytes
    #: Headers that are no map of names are under "undecodable", as the bytes they are.
    meta: dict[str, MetaValue]
    key: bytes | None


@dataclass(frozen=True, slots=True)
class Found:
    """A letter, where it lies, and the event to publish in order to redrive it."""

    partition: int
    position: int
    letter: DeadLetter
    row: Row


@dataclass(frozen=True, slots=True)
class Filter:
    """Which letters: with one of these ids (its own or its event's), of this group; None: any."""

    ids: frozenset[str] | None = None
    group: str | None = None
    before_ms: int | None = None

    def chooses(self, letter: DeadLetter) -> bool:
        """Whether it is one of them."""
        return (
            (self.ids is None or letter.id in self.ids or letter.message_id in self.ids)
            and self.group in {None, letter.group}
            and (self.before_ms is None or letter.failed_ts < self.before_ms)
        )


class Pages:
    """The letters of a topic that a filter chooses, partition after partition, oldest first."""

    # Not an async generator: one that a caller leaves half-way would have to be closed by hand.
    def __init__(
        self, cluster: Cluster, topics: Topics, topic: str, chosen: Filter, *, begun: bool = False
    ) -> None:
        self._cluster = cluster
        self._topics = topics
        self._topic = check_name("topic", topic)
        self._name = dead_letter_topic(topic)
        self._filter = chosen
        #: Whether the redrive group is to have begun wherever letters are chosen; see `_new_id`.
        self._begun = begun
        #: What is still to be asked for: partitions, and from which position; None: not known yet.
        self._places: deque[tuple[int, int]] | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[Found]:
        if self._places is None:
            self._places = deque((partition, 0) for partition in range(await self._partitions()))
        if not self._places:
            raise StopAsyncIteration
        partition, position = self._places[0]
        ask = _list(self._name, partition, position)
        where = Partition(self._name, partition)
        page = await self._cluster.call(ask, m.DeadLettersPage, where)
        found = self._chosen(partition, page)
        if found and self._begun and page.since_ms is None:
            await self._cluster.call(settle_letters(where, (), "redriven"), m.Done, where)
            page = await self._cluster.call(ask, m.DeadLettersPage, where)
            found = self._chosen(partition, page)
        self._places.popleft()
        if page.next is not None:
            self._places.appendleft((partition, page.next))
        return found

    def _chosen(self, partition: int, page: m.DeadLettersPage) -> list[Found]:
        found = _letters(self._name, partition, page)
        return [one for one in found if self._filter.chooses(one.letter)]

    async def _partitions(self) -> int:
        try:
            return (await self._topics.describe(self._name)).partitions
        except NotFound:
            await self._topics.describe(self._topic)  # it exists, and nothing of it failed so far
            return 0


class Letters:
    """The letters of some pages, one by one; at most `limit`."""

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


class _Place(NamedTuple):
    topic: str
    partition: int
    position: int
    offset: int
    published_ms: int
    #: When the redrive group began.
    since_ms: int | None


def _letters(topic: str, partition: int, page: m.DeadLettersPage) -> Sequence[Found]:
    if not page.batch:
        return []
    batch = EventBatch(page.batch)
    columns = (
        checked_column("positions", page.positions, batch.count),
        checked_column("offsets", page.offsets, batch.count),
        checked_column("published", page.published, batch.count),
    )
    return [
        _found(_Place(topic, partition, *place, page.since_ms), batch, i)
        for i, place in enumerate(zip(*columns, strict=True))
    ]


def _found(place: _Place, batch: EventBatch, i: int) -> Found:
    """Event `i` of a page."""
    message_id, key, payload = batch.message_id(i), batch.key(i), batch.payload(i)
    name = text_id(message_id)
    facts, meta = without_facts(batch.meta(i))
    facts = facts or _by_hand(place, name, batch.due[i])
    letter = DeadLetter(
        id=name,
        topic=facts.topic,
        partition=facts.partition,
        offset=facts.offset,
        message_id=facts.message_id,
        schedule_ts=facts.schedule_ts,
        group=facts.group,
        reason=facts.reason,
        attempts=facts.attempts,
        failed_ts=place.published_ms,
        payload=payload,
        meta=decode_meta(meta),
        key=key,
    )
    row = Row(_new_id(place, message_id), NOW, key or b"", meta, payload, RELATIVE)
    return Found(place.partition, place.position, letter, row)


def _by_hand(place: _Place, name: str, due_ms: int) -> Facts:
    """What there is to say of an event that no dead-letter office put there."""
    topic = place.topic.removesuffix(SUFFIX)
    return Facts("", "", 0, topic, place.partition, place.offset, name, due_ms)


def _new_id(place: _Place, message_id: bytes) -> bytes:
    """The id under which a letter's event is published again: the same until the group is reset.

    So it must have begun before: it would begin with the first letter that is settled, in the middle.
    """
    whole = (
        place.topic,
        place.partition,
        place.offset,
        place.published_ms,
        place.since_ms,
        message_id,
    )
    return b"redrive-" + hashlib.blake2b(repr(whole).encode(), digest_size=16).hexdigest().encode()


def settle_letters(
    where: Partition, runs: Iterable[Run], outcome: str
) -> Callable[[int], m.Message]:
    """These positions were dealt with; with none, the redrive group has begun at least."""
    column = encode_runs(runs)
    return lambda request: m.SettleDeadLetters(request, *where, column, outcome)


def _list(topic: str, partition: int, position: int) -> Callable[[int], m.Message]:
    return lambda request: m.ListDeadLetters(request, topic, partition, position, PAGE_ROWS)


class DeadLetters:
    """The dead letters of every topic; `topic` is where the events were, or its dead-letter topic.

    An id is a letter's own, or that of its event. A letter that was redriven or purged is gone from
    here; `reset_group("….dlq", "chronos.redrive", to="earliest")` brings all of a topic's back.
    """

    def __init__(self, cluster: Cluster, topics: Topics) -> None:
        self._cluster = cluster
        self._topics = topics

    def list(
        self, topic: str, *, group: str | None = None, limit: int | None = None
    ) -> AsyncIterator[DeadLetter]:
        """The letters, oldest first in each partition; only those of `group` if one is given.

        Raises:
            NotFound: no such topic.
        """
        checked = None if limit is None else check_count("limit", limit, 1, 2**63 - 1)
        return Letters(self._pages(topic, Filter(group=group)), checked)

    async def inspect(self, topic: str, message_id: str) -> DeadLetter | None:
        """The first letter with this id, None if there is none.

        Raises:
            NotFound: no such topic.
        """
        async for page in self._pages(topic, Filter(frozenset({message_id}))):
            for found in page:
                return found.letter
        return None

    async def redrive(
        self,
        topic: str,
        *,
        ids: Iterable[str] | None = None,
        group: str | None = None,
        rate: float | None = None,
    ) -> int:
        """Publish the events once more, due now, under new ids; how many.

        All of them, or those with these `ids`, of this `group`; at most `rate` a second. Every group
        of the topic gets them, also those that had settled them. May be cut short and called again.

        Raises:
            NotFound: no such topic.
            InvalidArgument: `rate` is no number above 0.
        """
        pace = None if rate is None else check_rate(rate)
        size = PAGE_ROWS if pace is None else max(1, int(pace / _PORTIONS_A_SECOND))
        count, next_s = 0, anyio.current_time()
        async for page in self._pages(topic, _filter(ids, group), begun=True):
            for start in range(0, len(page), size):
                portion = page[start : start + size]
                await anyio.sleep_until(next_s)
                next_s = anyio.current_time() + (0 if pace is None else len(portion) / pace)
                await self._publish(portion)
                await self._settle(topic, portion, "redriven")
                count += len(portion)
        return count

    async def purge(
        self,
        topic: str,
        *,
        ids: Iterable[str] | None = None,
        group: str | None = None,
        before: dt.datetime | int | None = None,
    ) -> int:
        """Give letters up: all, or those with these `ids`, of this `group`, from `before` a time.

        Returns:
            How many.

        Raises:
            NotFound: no such topic.
            TypeError: a naive datetime.
        """
        before_ms = None if before is None else epoch_ms(before)
        count = 0
        async for page in self._pages(topic, _filter(ids, group, before_ms)):
            await self._settle(topic, page, "purged")
            count += len(page)
        return count

    def _pages(self, topic: str, chosen: Filter, *, begun: bool = False) -> Pages:
        return Pages(self._cluster, self._topics, topic, chosen, begun=begun)

    async def _publish(self, letters: Sequence[Found]) -> None:
        by_topic: defaultdict[str, list[Found]] = defaultdict(list)
        for found in letters:
            by_topic[found.letter.topic].append(found)
        for topic, some in by_topic.items():
            await self._topics.routed(topic, partial(self._publish_to, topic, some))

    async def _publish_to(self, topic: str, letters: Sequence[Found], partitions: int) -> None:
        rows: defaultdict[int, list[Row]] = defaultdict(list)
        for found in letters:
            number = partition_for(found.letter.key, found.row.message_id, partitions)
            rows[number].append(found.row)
        batches = [
            (Partition(topic, number), memoryview(encode_batch(some)))
            for number, some in rows.items()
        ]
        asks = (
            (where, publish_request(where, partitions, batch), len(batch))
            for where, batch in batches
        )
        await self._cluster.call_all(asks, m.Published, IN_FLIGHT_BYTES)

    async def _settle(self, topic: str, letters: Sequence[Found], outcome: str) -> None:
        positions: defaultdict[int, list[int]] = defaultdict(list)
        for found in letters:
            positions[found.partition].append(found.position)
        for number, some in positions.items():
            partition = Partition(dead_letter_topic(topic), number)
            ask = settle_letters(partition, runs_of(some), outcome)
            await self._cluster.call(ask, m.Done, partition)


def _filter(ids: Iterable[str] | None, group: str | None, before_ms: int | None = None) -> Filter:
    if isinstance(ids, str):  # an iterable of its letters
        raise TypeError(f"ids must be several ids, such as [{ids!r}], not one str")
    return Filter(None if ids is None else frozenset(ids), group, before_ms)
