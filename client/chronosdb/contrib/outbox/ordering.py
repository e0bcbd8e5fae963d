"""The order of rows for one event, when some of them are parked.

A later row that does not need them goes ahead and makes them obsolete, so that a bad row cannot block
its own correction. Any other is parked behind them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from chronosdb.contrib.outbox.table import UNTIL_STARTED, Earlier, Row
from chronosdb.contrib.task_identity import is_schedule, split_band, task_headers


class Order(NamedTuple):
    """What a batch means for parked rows, and they for it."""

    #: By the id of each row to park: the parked row that it must follow.
    behind: dict[int, int]
    #: The parked rows to delete once the batch is committed.
    obsolete: list[Earlier]


def order(rows: Sequence[Row], parked: Sequence[Earlier]) -> Order:
    """Place a batch after the parked rows that have the same message ids."""
    by_event: defaultdict[tuple[str, str], list[Earlier]] = defaultdict(list)
    for one in parked:
        by_event[split_band(one.topic)[0], one.message_id].append(one)
    found = Order({}, [])
    for row in rows:
        others = by_event.get((split_band(row.topic)[0], row.message_id), [])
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
    return _action(row.verb) in {"cancel", "replace", _action(earlier.verb)}


def _action(verb: str) -> str:
    """Return a verb without its options."""
    return verb.removesuffix(UNTIL_STARTED).partition(" ")[0]


def _concerns(row: Row, earlier: Earlier) -> bool:
    """Tell whether two rows are about one event. A change without a key applies under every key."""
    if row.topic != earlier.topic:  # A Celery task keeps its identity under another priority.
        return is_schedule(task_headers(bytes(row.payload)))
    is_general = any(
        one.key is None and one.verb in {"cancel", "reschedule"} for one in (row, earlier)
    )
    return is_general or row.key == earlier.key
