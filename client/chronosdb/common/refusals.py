"""Finds the events for which a partition has refused a whole batch."""

from collections import Counter
from collections.abc import Iterable

from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, ids_taken


def refused_ids(error: ChronosError, ids: Iterable[str | None]) -> dict[str | None, ChronosError]:
    """Return an error of its own for each of a batch's `ids` that the batch's error names.

    An id that occurs more than once is left out, because one of its events may be valid.
    """
    named = error.details.get("message_ids")
    times = Counter(ids)
    names = [name for name in named if times[name] == 1] if isinstance(named, list) else []
    if isinstance(error, Conflict):
        retimed = error.details.get("message_id") if error.details.get("only_time") else None
        return {name: ids_taken([name], only_time=name == retimed) for name in names}
    if isinstance(error, InvalidArgument) and (reason := error.details.get("reason")):
        return {name: InvalidArgument(reason) for name in names}
    return {}
