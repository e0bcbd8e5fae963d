"""Priorities: each band of them is a topic, and a consumer empties the most urgent band first."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from chronosdb.client import InvalidArgument

#: The default of the Redis transport's option `priority_steps`.
STEPS: Final = (0, 3, 6, 9)
#: A larger `x-max-priority` is scaled down to this many bands above 0.
_BANDS_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class Priorities:
    """A queue's priorities.

    With a `maximum`, which is the queue's `x-max-priority`, they count as on RabbitMQ: the highest
    is first. Otherwise they count as on Redis: 0 is first, and each is rounded down to a step.
    """

    steps: tuple[int, ...]
    maximum: int = 0

    @property
    def bands(self) -> set[int]:
        """All possible bands. A producer may not know the maximum, and then uses the steps."""
        return {*self.steps, *range(min(self.maximum, _BANDS_MAX) + 1)}

    def band(self, priority: Any) -> int:
        """Return the band of a message's priority."""
        value = max(0, int(priority or 0))
        if self.maximum:
            return min(value, self.maximum) * min(self.maximum, _BANDS_MAX) // self.maximum
        return max(step for step in self.steps if step <= value)

    def rank(self, band: int) -> int:
        """Return a number that is lowest for the most urgent band, and 0 for the default one."""
        return -band if self.maximum else band


def check_steps(steps: Iterable[Any]) -> tuple[int, ...]:
    """Validate the transport option `priority_steps`."""
    given = [0, *steps] if isinstance(steps, list | tuple | range) else [None]
    if not all(isinstance(step, int) and 0 <= step <= 255 for step in given):
        raise InvalidArgument("priority_steps must be a list of integers from 0 to 255")
    return tuple(sorted({int(step or 0) for step in given}))
