"""The parts of a listing that merges the sorted listings of a topic's partitions."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from chronosdb.wire.messages import ReplayPlace


@dataclass(slots=True)
class Row[Place, T]:
    """One event of a listing. It is converted only if it gets onto the page."""

    order: int
    after: Place
    nbytes: int
    convert: Callable[[], T]


@dataclass(slots=True)
class Chunk[Place, T]:
    """Consecutive rows of a partition, and where its listing continues (None at the end)."""

    rows: deque[Row[Place, T]]
    next: Place | None
    #: The resume point before the first row, if a listing must remember where it began.
    start: Place | None = None


def inherited(places: dict[int, Any], before: int, after: int) -> dict[int, Any]:
    """Return the resume points after a split from `before` to `after` partitions."""

    def inherit(place: Any) -> Any:
        return place.in_any_topic() if isinstance(place, ReplayPlace) else place

    return {i: inherit(places[i % before]) for i in range(after) if i % before in places}
