"""Keeps the rows for one event in order when some of them are parked.

A later row that supersedes the parked ones, such as a cancel, goes ahead and makes them obsolete.
So a bad row cannot block its own correction. Any other later row is parked behind them.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from chronosdb.contrib.outbox.table import UNTIL_STARTED, Earlier, Row
from chronosdb.contrib.task_identity import is_schedule, split_band, task_headers


class Order(NamedTuple):
    """The rows of a batch that must be parked, and the parked rows that it makes obsolete."""

    #: By the id of each row to park: the parked row that it must follow.
    behind: dict[int, int]
    #: The parked rows to delete once the batch is committed.
    obsolete: list[Earlier]


def order(rows: Sequence[Row], parked: Sequence[Earlier]) -> Order:
    """Compare a batch with the parked rows that have the same message ids; see `Order`."""
    by_event: defaultdict[tuple[str, str], list[Earlier]] = defaultdict(list)
    for one in parked:
        by_event[split_band(one.topic)[0], one.message_id].append(one)
    found = Order({}, [])
    for row in rows:
        others = by_event.get((split_band(row.topic)[0], row.message_id), [])
        earlier = [one for one in others if one.id < row.id and _concerns(row, one)]
        if all(_supersedes(row, one) for one in earlier):
            found.obsolete.extend(earlier)
            gone = {one.id for one in earlier}
            others[:] = [one for one in others if one.id not in gone]
        else:
            found.behind[row.id] = earlier[0].id
            others.append(Earlier(row.id, row.verb, row.topic, row.message_id, row.key))
    return found


def _supersedes(row: Row, earlier: Earlier) -> bool:
    """Tell whether a row makes an earlier row for the same event unnecessary.

    A cancel or a replace always does, and so does a row with the same verb.
    """
    return action_of(row.verb) in {"cancel", "replace", action_of(earlier.verb)}


def action_of(verb: str) -> str:
    """Return a verb without its options."""
    return verb.removesuffix(UNTIL_STARTED).partition(" ")[0]


def _concerns(row: Row, earlier: Earlier) -> bool:
    """Tell whether two rows with the same message id are about the same event.

    Their keys must be equal, except that a cancel or reschedule without a key applies under every
    key.
    """
    if row.topic != earlier.topic:  # A Celery task keeps its identity under another priority.
        return is_schedule(task_headers(bytes(row.payload)))
    is_general = any(
        one.key is None and one.verb in {"cancel", "reschedule"} for one in (row, earlier)
    )
    return is_general or row.key == earlier.key
