"""The order of rows for one event, when some of them are parked.

A later row that does not need them goes ahead and makes them obsolete, so that a bad row cannot block
its own correction. Any other is parked behind them.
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
        if all(_supersedes(row, one) for one in earlier):
            found.obsolete.extend(earlier)
            others[:] = [one for one in others if one not in earlier]
        else:
            found.behind[row.id] = earlier[0].id
            others.append(Earlier(row.id, row.verb, row.topic, row.message_id, row.key))
    return found


def _supersedes(row: Row, earlier: Earlier) -> bool:
    """Tell whether a row settles everything that an earlier one for its event would."""
    return row.verb in {"cancel", "replace", earlier.verb}


def _concerns(row: Row, earlier: Earlier) -> bool:
    """Tell whether two rows are about one event. A change without a key applies under every key."""
    is_general = any(
        one.key is None and one.verb in {"cancel", "reschedule"} for one in (row, earlier)
    )
    return is_general or row.key == earlier.key
