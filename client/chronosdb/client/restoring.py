"""Restoring cancelled events, and finding the id and the period that undo a bulk cancel."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, TypeAlias, get_args

import anyio
from msgspec.structs import asdict

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.results import RestoreResult
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict, InvalidArgument

Overdue: TypeAlias = Literal["deliver", "skip"]
OVERDUE_CHOICES: Final[tuple[Overdue, ...]] = get_args(Overdue)


@dataclass(slots=True)
class CancelPeriod:
    """The period, by the clocks of the partitions' logs, in which a bulk cancel took effect.

    It is empty until a cancel has filled it in, so that restoring it then restores nothing.
    """

    since_ms: int = 0
    until_ms: int = 0
    #: Undoes exactly that cancel, whereas the period may hold others. None below feature level 4.
    cancel_id: str | None = field(default=None, compare=False)

    def include(
        self,
        reply: m.CancelledWhere | m.WithdrawnWhere,
        sent_s: float,
        cancel_id: str | None = None,
    ) -> None:
        """Add a request that was first sent at `sent_s`; an attempt's response may have been lost."""
        if reply.now_ms is not None:
            has_all = reply.has_id and (self.cancel_id is not None or not self.until_ms)
            self.cancel_id = cancel_id if has_all else None
            since_ms = reply.now_ms - int((anyio.current_time() - sent_s) * 1000) - 1
            self.since_ms = min(since_ms, self.since_ms or since_ms)
            self.until_ms = max(reply.now_ms + 1, self.until_ms)


def check_cancel_id(cancel_id: object) -> str:
    """Return the id of a bulk cancel. Raises InvalidArgument for anything else."""
    if not isinstance(cancel_id, str) or not re.fullmatch("[0-9a-f]{32}", cancel_id):
        raise InvalidArgument(
            f"a cancel id is the 32 hexadecimal digits that a bulk cancel returned, not {cancel_id!r:.50}."
            " Below feature level 4 it returns none: restore by its period then"
        )
    return cancel_id


def restore_request(cancel_id: str | None) -> Callable[..., m.RestoreCancelled]:
    """Return the constructor of a restore's requests.

    None, the id of a cancel that has none, is an error: it must not restore everything.
    """
    if cancel_id == "":
        return m.RestoreCancelled
    return partial(m.UndoCancel, cancel_id=check_cancel_id(cancel_id))


def add_page(result: RestoreResult, page: m.Restored) -> RestoreResult:
    """Return `result` with the outcome of one more page."""
    counts = {name: getattr(result, name) + n for name, n in asdict(page.counts).items()}
    starts = result.searched_from, page.searched_from_ms
    return RestoreResult(**counts, searched_from=max(filter(None, starts), default=None))


def check_no_overdue(counted: RestoreResult) -> None:
    """Raise Conflict if a dry run has found overdue events."""
    if counted.overdue:
        raise Conflict(
            f"nothing was restored, because {counted.overdue} of the"
            f" {counted.overdue + counted.restored} events are overdue by now: set overdue to"
            ' "deliver" to have them delivered at once, or to "skip" to leave them cancelled',
            details={"overdue": counted.overdue, "restorable": counted.restored},
        )


async def restore(
    cluster: Cluster,
    partitions: int,
    request: Callable[[int, m.ReplayPlace | None], m.RestoreCancelled],
) -> RestoreResult:
    """Send `request(partition, cursor)` for every page of every partition; add up the outcomes."""
    result = RestoreResult()
    for partition in range(partitions):
        after = None
        while True:
            page: m.Restored = await cluster.call(request(partition, after))
            result = add_page(result, page)
            if (after := page.next) is None:
                break
    return result
