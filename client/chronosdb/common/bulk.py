"""Counts, bulk cancels, restores and retries, as the client and the HTTP API perform them.

Each caller supplies its own way to send a request, and to walk over the partitions.
"""

import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import batched
from typing import Any, Final, Literal, TypeAlias, get_args

import msgspec
from msgspec.structs import asdict

from chronosdb.wire import messages as m
from chronosdb.wire import partition_for
from chronosdb.wire.errors import Conflict, InvalidArgument
from chronosdb.wire.limits import MAX_PAGE_ROWS, MAX_TIME_MS, MIN_TIME_MS
from chronosdb.wire.messages.dead_letters import MAX_RETRY_IDS
from chronosdb.wire.messages.pending import Place

Overdue: TypeAlias = Literal["deliver", "skip"]
OVERDUE_CHOICES: Final[tuple[Overdue, ...]] = get_args(Overdue)
#: Asking this many partitions costs no more than locating a key first.
FEW_PARTITIONS: Final = 4


#: Sends a request to its partition's leader, and returns the response.
Send: TypeAlias = Callable[[m.PartitionRequest[Any]], Awaitable[Any]]
#: Does that for several requests of one kind, and returns the responses in order.
SendEach: TypeAlias = Callable[[Sequence[m.PartitionRequest[Any]]], Awaitable[list[Any]]]
#: Handles one page of a partition, which starts after the given place. Returns the place for the
#: next page, or None at the end.
Step: TypeAlias = Callable[[int, Any], Awaitable[Any]]
#: Calls a `Step` for every page, and may repeat a call that fails. Returns a cursor if it stops
#: early.
Walk: TypeAlias = Callable[[Step], Awaitable[str | None]]


class RestoreResult(msgspec.Struct, frozen=True):
    """How many cancelled events are pending again, and how many were left alone for each reason."""

    restored: int = 0
    #: Their due time has passed.
    overdue: int = 0
    #: Cancelled by `replace=True`, or occurrences of a schedule that was changed or paused since.
    replaced: int = 0
    #: A later event has the id. That includes the events that an earlier call has restored.
    id_in_use: int = 0
    erased: int = 0
    expired: int = 0
    #: Cancelled before the topic's dedup window.
    forgotten: int = 0
    #: If retention has deleted the start of the period, the time at which the log begins (epoch ms).
    searched_from: int | None = None
    #: Cancelled once more after the bulk cancel that is being undone by its id.
    cancelled_again: int = 0


@dataclass(slots=True)
class CancelPeriod:
    """The period, by the clocks of the partitions' logs, in which a bulk cancel took effect.

    It is empty until a cancel has filled it in, so restoring an unused period restores nothing.
    """

    since_ms: int = 0
    until_ms: int = 0
    #: The id with which to undo exactly that cancel, whereas the period may hold others too. None
    #: until it is filled in.
    cancel_id: str | None = field(default=None, compare=False)

    def include(self, reply: m.CancelledEvents, elapsed_s: float, cancel_id: str) -> None:
        """Extend the period to cover one request of the cancel.

        The request was first sent `elapsed_s` ago. All that time counts, because an earlier attempt
        may have taken effect and lost its response.
        """
        if reply.now_ms is not None:
            self.cancel_id = cancel_id
            since_ms = reply.now_ms - int(elapsed_s * 1000) - 1
            self.since_ms = min(since_ms, self.since_ms or since_ms)
            self.until_ms = max(reply.now_ms + 1, self.until_ms)


def may_hold(key: bytes, partitions: range, absent: Iterable[int]) -> list[int]:
    """Return those of a topic's last `partitions` that are not `absent`, and the key's home."""
    return sorted(set(partitions) - (set(absent) - {partition_for(key, b"", partitions.stop)}))


def check_cancel_id(cancel_id: object) -> str:
    """Return the id of a bulk cancel. Raises InvalidArgument for anything else."""
    if not isinstance(cancel_id, str) or not re.fullmatch("[0-9a-f]{32}", cancel_id):
        raise InvalidArgument(
            f"a cancel id is the 32 hexadecimal digits that a bulk cancel returned, not {cancel_id!r:.50}"
        )
    return cancel_id


def _add_page(result: RestoreResult, page: m.Restored) -> RestoreResult:
    """Return `result` with the outcome of one more page."""
    counts = {name: getattr(result, name) + n for name, n in asdict(page.counts).items()}
    starts = result.searched_from, page.searched_from_ms
    return RestoreResult(**counts, searched_from=max(filter(None, starts), default=None))


def _check_no_overdue(counted: RestoreResult) -> None:
    """Raise Conflict if a dry run has found overdue events."""
    if counted.overdue:
        raise Conflict(
            f"nothing was restored, because {counted.overdue} of the"
            f" {counted.overdue + counted.restored} events are overdue by now: set overdue to"
            ' "deliver" to have them delivered at once, or to "skip" to leave them cancelled',
            details={"overdue": counted.overdue, "restorable": counted.restored},
        )


def _check_progress(progress: object) -> None:
    if progress is not None and not callable(progress):
        raise InvalidArgument(f"progress must be a function of one number, not {progress!r:.50}")


async def count(send: SendEach, topic: str, selector: m.Selector, partitions: Iterable[int]) -> int:
    """Count the selected events in some partitions."""
    total = 0
    places: dict[int, Place | None] = dict.fromkeys(partitions)
    while places:
        pages = await send([m.CountEvents(0, topic, i, selector, at) for i, at in places.items()])
        total += sum(page.count for page in pages)
        places = {i: page.next for i, page in zip(places, pages, strict=True) if page.next}
    return total


async def retry_now(
    send: Send, walk: Walk, topic: str, group: str, ids: Sequence[bytes] | None
) -> tuple[int, str | None]:
    """Make a group's waiting retries due, all or those of `ids`.

    Return their number, and the cursor at which `walk` stopped early, if it did.
    """
    parts: Sequence[list[bytes] | None] = [None]
    if ids is not None:
        parts = [list(part) for part in batched(dict.fromkeys(ids), MAX_RETRY_IDS, strict=False)]
    total = 0

    async def step(partition: int, position: int | None) -> int | None:
        nonlocal total
        following = None
        for part in parts:
            page = await send(m.RetryNow(0, topic, partition, group, part, position or 0))
            total += page.count
            following = page.next
        return following

    cursor = await walk(step)
    return total, cursor


async def cancel(
    send: Send,
    walk: Walk,
    topic: str,
    selector: m.Selector,
    *,
    dry_run: bool,
    cancel_id: str,
    period: CancelPeriod,
    now_s: Callable[[], float],
    progress: Callable[[int], object] | None = None,
) -> tuple[int, str | None]:
    """Cancel the selected events, and fill in `period`.

    Return the number of events, and the cursor at which `walk` stopped early, if it did.
    """
    _check_progress(progress)
    first_sent_s: dict[int, float] = {}
    total = 0

    async def step(partition: int, after: Any) -> Any:
        nonlocal total
        first_sent_s.setdefault(partition, now_s())
        fields = selector, after, MAX_PAGE_ROWS, dry_run, cancel_id
        page = await send(m.CancelEvents(0, topic, partition, *fields))
        total += page.count
        period.include(page, now_s() - first_sent_s.pop(partition), cancel_id)
        if progress is not None:
            progress(total)
        return page.next

    cursor = await walk(step)
    return total, cursor


async def restore(
    send: Send,
    walk: Walk,
    topic: str,
    selector: m.Selector,
    *,
    cancel_id: str | None,
    since_ms: int | None,
    until_ms: int | None,
    overdue: Overdue | None,
    dry_run: bool,
    new_token: Callable[[], bytes],
    progress: Callable[[int], object] | None = None,
) -> tuple[RestoreResult, str | None]:
    """Restore the selected events that were cancelled in a period, and by `cancel_id` if given.

    Return the outcome and the walk's cursor.
    """
    _check_progress(progress)
    since_ms = MIN_TIME_MS if since_ms is None else since_ms
    until_ms = MAX_TIME_MS + 1 if until_ms is None else until_ms

    async def run(
        *, with_overdue: bool, is_check: bool = False
    ) -> tuple[RestoreResult, str | None]:
        fields = selector, since_ms, until_ms, with_overdue, dry_run or is_check
        tokens = defaultdict[int, bytes](new_token)
        result = RestoreResult()

        async def step(partition: int, after: m.ReplayPlace | None) -> Any:
            nonlocal result
            token = tokens[partition]
            page = await send(
                m.RestoreEvents(0, topic, partition, *fields, after, token, cancel_id)
            )
            result = _add_page(result, page)
            # The next page needs a new token. Only a retry of this page may repeat it.
            del tokens[partition]
            if progress is not None:
                progress(result.restored)
            return page.next

        cursor = await walk(step)
        return result, cursor

    if dry_run:
        return await run(with_overdue=overdue == "deliver")
    if overdue is None:
        counted, cursor = await run(with_overdue=False, is_check=True)
        _check_no_overdue(counted)
        if cursor is not None:
            raise InvalidArgument(
                "nothing was restored: there are too many events to look for overdue ones first, so"
                ' set overdue to "deliver" or "skip"'
            )
    # If `overdue` was not given, deliver the events that have fallen due since the check above.
    # They are only moments late.
    return await run(with_overdue=overdue != "skip")
