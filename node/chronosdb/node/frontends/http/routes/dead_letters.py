"""Endpoints that list, retry and purge dead letters."""

from __future__ import annotations

import re
from array import array
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Annotated, Final

from msgspec import Meta

from chronosdb.node.api.access import Action
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Affected,
    Cursor,
    Event,
    Input,
    Limit,
    MaxPayload,
    MessageId,
    Name,
    Output,
    column_fields,
    event_fields,
)
from chronosdb.node.frontends.http.paging import Chunk, Listing, Row, share
from chronosdb.wire import EventBatch, limits
from chronosdb.wire.errors import (
    AuthError,
    InvalidArgument,
    NotFound,
)
from chronosdb.wire.letters import SUFFIX, FailureInfo, dead_letter_topic, split_failure_info
from chronosdb.wire.messages.base import Count
from chronosdb.wire.messages.dead_letters import MAX_RETRY_IDS

routes: Final = Routes("Dead letters")

_LETTERS: Final = "/topics/{topic}/dead-letters"
_LISTING: Final = Listing[int](Count)


class LetterFilter(Input):
    """The group that failed, and the exact reason."""

    group: Name | None = None
    reason: str | None = None

    def matches(self, failure: FailureInfo | None) -> bool:
        """Return whether the filter selects a letter with these failure details."""
        group, reason = (failure.group, failure.reason) if failure else ("", "")
        return self.group in {None, group} and self.reason in {None, reason}


class LetterQuery(LetterFilter):
    """A filter, and the page to return."""

    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES


class LetterSelection(LetterFilter):
    """Dead letters by group, reason and id (their own or the original). Otherwise set `all`."""

    ids: Annotated[frozenset[MessageId], Meta(max_length=limits.MAX_PAGE_ROWS)] | None = None
    all: bool = False
    dry_run: bool = False
    cursor: Cursor = ""

    def __post_init__(self) -> None:
        if not (self.all or self.dry_run) and {self.ids, self.group, self.reason} == {None}:
            raise InvalidArgument('give ids, group or reason, or "all": true for every dead letter')


class DeadLetter(Event):
    """An event that ran out of attempts. `failure` is null if it was published as a dead letter."""

    position: int
    failure: FailureInfo | None


class DeadLetterPage(Output):
    """A page of dead letters. The listing is complete only when `next` is null."""

    dead_letters: list[DeadLetter]
    next: str | None


@routes.get(_LETTERS)
async def list_dead_letters(call: Call, topic: Name, query: LetterQuery) -> DeadLetterPage:
    """List the dead letters that were neither retried nor purged, oldest first."""
    if not (partitions := await _partitions(call, topic)):
        return DeadLetterPage([], None)
    filtered = (query.group, query.reason) != (None, None)
    rows = MAX_RETRY_IDS if filtered else share(query.limit, partitions)[0]
    read = partial(_read, call, topic, query, limit=rows, max_payload=query.max_payload)
    return DeadLetterPage(*await _LISTING.page(call, partitions, read, query.cursor, query.limit))


@routes.post(_LETTERS + "/retry")
async def retry_dead_letters(call: Call, topic: Name, body: LetterSelection) -> Affected:
    """Deliver dead letters again, each only to the group that failed and under its original id.

    Letters whose group no longer exists are `skipped`.
    """
    call.require(Action.PUBLISH, topic.removesuffix(SUFFIX))

    async def retry(partition: int, letters: list[DeadLetter]) -> int:
        ids = [letter.message_id for letter in letters]
        extent = [(partition, letters[0].position, letters[-1].position + 1)]
        return (await call.session.retry_dead_letters(topic, ids=ids, remaining=extent)).skipped

    return await _change(call, topic, body, retry)


@routes.post(_LETTERS + "/purge")
async def purge_dead_letters(call: Call, topic: Name, body: LetterSelection) -> Affected:
    """Discard dead letters."""

    async def purge(partition: int, letters: list[DeadLetter]) -> int:
        runs = array("q", (letter.position + end for letter in letters for end in (0, 1)))
        name = dead_letter_topic(topic)
        await call.session.settle_dead_letters(name, partition, memoryview(bytes(runs)), "purged")
        return 0

    return await _change(call, topic, body, purge)


async def _change(
    call: Call,
    topic: str,
    selection: LetterSelection,
    change: Callable[[int, list[DeadLetter]], Awaitable[int]],
) -> Affected:
    """Pass the selected letters, page by page, to `change`, which returns how many it skipped."""
    call.require(Action.CHANGE, dead_letter_topic(topic))
    partitions, result, ids = await _partitions(call, topic), Affected(), selection.ids
    read = partial(_read, call, topic, selection, limit=MAX_RETRY_IDS, max_payload=0)
    began_ms, cursor = _continued(selection.cursor) if selection.cursor else (call.now_ms(), "")
    changed: set[tuple[str, str]] = set()

    def may_have_failed_again(letter: DeadLetter) -> bool:
        """Such a letter is left alone, or a retry might never end."""
        return letter.published_ts >= began_ms and (bool(cursor) or _origin(letter) in changed)

    async def step(partition: int, position: int | None) -> int | None:
        chunk = await read(partition, position)
        letters = [
            letter
            for letter in (row.convert() for row in chunk.rows)
            if (ids is None or ids & {letter.message_id, _origin(letter)[1]})
            and not may_have_failed_again(letter)
        ]
        skipped = 0
        if letters and not selection.dry_run:
            changed.update(map(_origin, letters))
            skipped = await call.retry(change, partition, letters)
        result.count += len(letters) - skipped
        result.skipped += skipped
        return chunk.next

    rest = await _LISTING.walk(call, partitions, step, cursor)
    result.stop_at(rest and f"{began_ms}.{rest}")
    return result


def _continued(cursor: str) -> tuple[int, str]:
    """Split a change's cursor into the time of its first request and the listing's cursor."""
    if (match := re.fullmatch(r"([0-9]{1,18})\.(.+)", cursor)) is None:
        raise InvalidArgument("invalid cursor: pass the `next` of this change's previous response")
    return int(match[1]), match[2]


def _origin(letter: DeadLetter) -> tuple[str, str]:
    """Return the group that failed and the event's original id."""
    failure = letter.failure
    return (failure.group, failure.message_id) if failure else ("", letter.message_id)


async def _partitions(call: Call, topic: str) -> range:
    """Return the partitions of the dead-letter topic, which exists only after its first letter."""
    with suppress(NotFound):
        return await call.partitions(Action.READ, dead_letter_topic(topic))
    with suppress(AuthError):
        await call.session.describe_topic(topic.removesuffix(SUFFIX))
    return range(0)


async def _read(
    call: Call,
    topic: str,
    wanted: LetterFilter,
    partition: int,
    position: int | None,
    *,
    limit: int,
    max_payload: int,
) -> Chunk[int, DeadLetter]:
    name = dead_letter_topic(topic)
    page = await call.session.list_dead_letters(name, partition, position or 0, limit)
    chunk = Chunk[int, DeadLetter](deque(), page.next)
    if not page.batch:
        return chunk
    batch, positions = EventBatch(page.batch), page.positions.cast("q")

    def letter(i: int, failure: FailureInfo | None, meta: bytes) -> DeadLetter:
        fields = event_fields(batch, i, max_payload, meta) | column_fields(page, i)
        return DeadLetter(
            **fields, state="fired", partition=partition, position=positions[i], failure=failure
        )

    for i, published_ms in enumerate(page.published.cast("q")):
        failure, meta = split_failure_info(batch.meta(i))
        if wanted.matches(failure):
            convert = partial(letter, i, failure, meta)
            chunk.rows.append(Row(published_ms, positions[i] + 1, len(batch.body(i)), convert))
    return chunk
