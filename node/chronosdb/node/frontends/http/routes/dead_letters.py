"""Endpoints that list, retry and purge dead letters."""

import re
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Annotated, Final

from msgspec import Meta

from chronosdb.common.dead_letters import (
    PAGE_LETTERS,
    Change,
    change_letters,
    letter_partitions,
    resolve_letters,
    retry_selection,
)
from chronosdb.common.merging import Chunk, Row
from chronosdb.node.api.access import Action
from chronosdb.node.api.operations.leaders import ListLastLetters
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Affected,
    Contains,
    Cursor,
    Event,
    Input,
    Limit,
    MaxPayload,
    MessageId,
    Name,
    Output,
    Task,
    Time,
    listed_fields,
    time_ms,
)
from chronosdb.node.frontends.http.paging import Lazy, Listing, share
from chronosdb.node.frontends.http.searching import matching_rows
from chronosdb.wire import limits
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.letters import SUFFIX, FailureInfo, Letter, Selection, dead_letter_topic
from chronosdb.wire.messages.base import Count

routes: Final = Routes("Dead letters")

_LETTERS: Final = "/topics/{topic}/dead-letters"
_LISTING: Final = Listing[int](Count)
_CAUSES_MAX: Final = 100


class LetterFilter(Input):
    """The group that failed, the exact reason or cause, the job's name, and when it failed."""

    group: Name | None = None
    reason: str | None = None
    cause: str | None = None
    before: Time | None = None
    since: Time | None = None
    task: Task | None = None

    def selection(self, now_ms: int, ids: frozenset[str] | None = None) -> Selection:
        """Return the filter as a selection."""
        before_ms = time_ms("before", self.before, now_ms, bound=True)
        since_ms = time_ms("since", self.since, now_ms, bound=True)
        return Selection(ids, self.group, self.reason, before_ms, self.cause, self.task, since_ms)


class LetterQuery(LetterFilter):
    """A filter, and the page to return."""

    contains: Contains = ""
    newest_first: bool = False
    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES


class CauseQuery(LetterFilter):
    """A filter, and how many of the newest matching letters to examine."""

    sample: Annotated[int, Meta(ge=1, le=100_000)] = 5000


class LetterSelection(LetterFilter):
    """Dead letters by a filter and by id (their own or the original). Otherwise set `all`."""

    ids: Annotated[frozenset[MessageId | int], Meta(max_length=limits.MAX_PAGE_ROWS)] | None = None
    all: bool = False
    dry_run: bool = False
    cursor: Cursor = ""

    def __post_init__(self) -> None:
        criteria = {
            self.ids,
            self.group,
            self.reason,
            self.cause,
            self.before,
            self.since,
            self.task,
        }
        if not (self.all or self.dry_run) and criteria == {None}:
            raise InvalidArgument(
                'give ids, task, since, group, reason, cause or before, or "all": true for every dead letter'
            )


class DeadLetter(Event):
    """An event that ran out of attempts. `failure` is null if it was published as a dead letter."""

    position: int
    failure: FailureInfo | None
    cause: str


class DeadLetterPage(Output):
    """A page of dead letters. The listing is complete only when `next` is null."""

    dead_letters: list[DeadLetter]
    next: str | None


class Cause(Output):
    """The dead letters with one exception type and place. `reason` is that of the newest."""

    cause: str
    reason: str
    groups: list[str]
    first_ts: int
    last_ts: int
    count: int = 0


class Causes(Output):
    """The 100 most frequent causes among `count` letters. With `more`, older ones are left out."""

    causes: list[Cause]
    count: int
    more: bool
    by_group: dict[str, int]


@routes.get(_LETTERS, bulk=True)
async def list_dead_letters(call: Call, topic: Name, query: LetterQuery) -> DeadLetterPage:
    """List the dead letters that were neither retried nor purged, by default oldest first."""

    def convert(letter: Letter, partition: int) -> tuple[int, Lazy[DeadLetter]]:
        nbytes = len(letter.batch.body(letter.row))
        return nbytes, partial(_converted, letter, partition, query.max_payload)

    return DeadLetterPage(*await _list(call, topic, query, convert))


@routes.get(_LETTERS + "/causes")
async def list_causes(call: Call, topic: Name, query: CauseQuery) -> Causes:
    """Count the newest dead letters by exception type and place, and by group."""
    causes: dict[str, Cause] = {}
    by_group = Counter[str]()

    def tally(letter: Letter) -> None:
        name = letter.cause
        reason = letter.failure.reason if letter.failure else ""
        cause = causes.setdefault(name, Cause(name, reason, [], 0, letter.failed_ms))
        cause.count = cause.count + 1
        cause.first_ts = letter.failed_ms
        if letter.group:
            by_group[letter.group] += 1
            if letter.group not in cause.groups and len(cause.groups) < _CAUSES_MAX:
                cause.groups.append(letter.group)

    where = {name: getattr(query, name) for name in LetterFilter.__struct_fields__}
    newest = LetterQuery(**where, newest_first=True, limit=query.sample)
    seen, rest = await _list(call, topic, newest, lambda letter, _: (0, partial(tally, letter)))
    ranked = sorted(causes.values(), key=lambda cause: -cause.count)
    return Causes(ranked[:_CAUSES_MAX], len(seen), rest is not None, dict(by_group))


async def _list[T](
    call: Call,
    topic: str,
    query: LetterQuery,
    convert: Callable[[Letter, int], tuple[int, Lazy[T]]],
) -> tuple[list[T], str | None]:
    """Return a page of letters. `convert` gives a letter's size on the page, and its converter."""
    if not (partitions := await _partitions(call, topic)):
        return [], None
    wanted = query.selection(call.now_ms())
    name = dead_letter_topic(topic)
    is_filtered = query.contains or wanted != Selection()
    rows = PAGE_LETTERS if is_filtered else min(PAGE_LETTERS, share(query.limit, partitions)[0])

    async def read(partition: int, position: int | None) -> Chunk[int, Lazy[T]]:
        page = await call.session.on_leader(
            ListLastLetters(name, partition, position, rows)
            if query.newest_first
            else m.ListDeadLetters(0, name, partition, position or 0, rows)
        )
        chunk = Chunk[int, Lazy[T]](deque(), page.next)
        letters = wanted.of(page)
        with_text = set(await matching_rows(letters[0].batch, query.contains) if letters else ())
        for letter in letters:
            if letter.row not in with_text:
                continue
            size, converter = convert(letter, partition)
            if not query.newest_first:
                chunk.rows.append(Row(letter.failed_ms, letter.position + 1, size, converter))
            elif position is None or letter.position < position:
                chunk.rows.appendleft(Row(-letter.failed_ms, letter.position, size, converter))
        return chunk

    return await _LISTING.page(call, partitions, read, query.cursor, query.limit)


@routes.post(_LETTERS + "/retry")
async def retry_dead_letters(call: Call, topic: Name, body: LetterSelection) -> Affected:
    """Deliver dead letters again, each only to the group that failed and under its original id.

    Letters whose group no longer exists are `skipped`.
    """
    call.require(Action.PUBLISH, topic.removesuffix(SUFFIX))

    async def retry(partition: int, letters: list[Letter]) -> int:
        ids, extent = retry_selection(partition, letters)
        done = await call.session.retry_dead_letters(topic, ids=ids, remaining=extent)
        return done.retried

    return await _change(call, topic, body, retry)


@routes.post(_LETTERS + "/purge")
async def purge_dead_letters(call: Call, topic: Name, body: LetterSelection) -> Affected:
    """Discard dead letters."""
    purge = partial(resolve_letters, call.session.on_leader, topic)
    return await _change(call, topic, body, purge, joined=True)


async def _change(
    call: Call, topic: str, selection: LetterSelection, change: Change, *, joined: bool = False
) -> Affected:
    """Pass the selected letters to `change`, for as long as the request has time."""
    call.require(Action.CHANGE, dead_letter_topic(topic))
    partitions = await _partitions(call, topic)
    result = Affected()
    began_ms, cursor = _continued(selection.cursor) if selection.cursor else (call.now_ms(), "")
    ids = None if selection.ids is None else frozenset(map(str, selection.ids))
    wanted = selection.selection(began_ms, ids)
    changed: set[tuple[str, str]] = set()

    def may_have_failed_again(letter: Letter) -> bool:
        """Such a letter is left alone, or a retry might never end."""
        origin = letter.group, letter.original_id
        return letter.failed_ms >= began_ms and (bool(cursor) or origin in changed)

    async def change_page(partition: int, page: list[Letter]) -> int:
        letters = [letter for letter in page if not may_have_failed_again(letter)]
        if not letters or selection.dry_run:
            return len(letters)
        changed.update((letter.group, letter.original_id) for letter in letters)
        count = await call.retry(change, partition, letters)
        result.skipped += len(letters) - count
        return count

    walk = partial(_LISTING.walk, call, partitions, cursor=cursor)
    send = call.session.on_leader
    result.count, rest = await change_letters(send, walk, topic, wanted, change_page, joined=joined)
    result.stop_at(rest and f"{began_ms}.{rest}")
    return result


def _continued(cursor: str) -> tuple[int, str]:
    """Split a change's cursor into the time of its first request and the listing's cursor."""
    if (match := re.fullmatch(r"([0-9]{1,18})\.(.+)", cursor)) is None:
        raise InvalidArgument("invalid cursor: pass the `next` of this change's previous response")
    return int(match[1]), match[2]


async def _partitions(call: Call, topic: str) -> range:
    call.require(Action.READ, dead_letter_topic(topic))
    return await letter_partitions(
        lambda name: call.retry(call.session.count_partitions, name), topic
    )


def _converted(letter: Letter, partition: int, max_payload: int) -> DeadLetter:
    return DeadLetter(
        **listed_fields(letter.batch, letter.row, max_payload, letter.meta),
        state="fired",
        partition=partition,
        offset=letter.offset,
        published_ts=letter.failed_ms,
        position=letter.position,
        failure=letter.failure,
        cause=letter.cause,
    )
