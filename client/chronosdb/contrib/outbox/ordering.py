"""The order of rows for one event, when some of them are parked.

A later publish or reschedule is parked behind them, because it depends on them. A later cancel or
replacement does not: it goes ahead and makes them obsolete, so that a bad row cannot block it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from chronosdb.contrib.outbox.table import Earlier, Row


class Order(NamedTuple):
    """What a batch means for parked rows, and they for it."""

    #: By the id of each row to park: the parked row that it must follow.
    behind: dict[int, int]
    #: The parked rows to delete once the batch is committed.
    obsolete: list[Earlier]


def order(rows: Sequence[Row], parked: Sequence[Earlier]) -> Order:
    """Place a batch after the parked rows that have the same topics and message ids."""
    by_event: defaultdict[tuple[str, str], list[Earlier]] = defaultdict(list)
    for one in parked:
        by_event[one.topic, one.message_id].append(one)
    found = Order({}, [])
    for row in rows:
        others = by_event.get((row.topic, row.message_id), [])
        earlier = [one for one in others if one.id < row.id and _concerns(row, one)]
        if row.verb in {"cancel", "replace"}:
            found.obsolete.extend(earlier)
            others[:] = [one for one in others if one not in earlier]
        elif earlier:
            found.behind[row.id] = earlier[0].id
    return found


def _concerns(row: Row, earlier: Earlier) -> bool:
    """Tell whether two rows are about one event. A change without a key applies under every key."""
    is_general = any(
        one.key is None and one.verb in {"cancel", "reschedule"} for one in (row, earlier)
    )
    return is_general or row.key == earlier.key
