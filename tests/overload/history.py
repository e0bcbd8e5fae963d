"""What the clients of a run have seen, and what the node has stored."""

from collections.abc import Hashable
from dataclasses import dataclass
from math import inf


@dataclass(slots=True, eq=False)
class Request:
    """One request, with all its repetitions."""

    name: str
    kind: str
    #: The index of its source in the program.
    source: int
    caller: Hashable
    sent_s: float
    timeout_s: float
    #: The node's time for such a request, as measured without overload.
    cost_s: float
    #: "served", "refused", "given up", an error, or None if there was no answer.
    outcome: str | None = None
    answered_s: float = inf
    #: Whether its effect is stored, or None if it has none. If it stored an event, the offset.
    has_effect: bool | None = None
    offset: int | None = None

    @property
    def deadline_s(self):
        return self.sent_s + self.timeout_s

    @property
    def is_served_in_time(self):
        return self.outcome == "served" and self.answered_s <= self.deadline_s

    def __str__(self):
        return (
            f"{self.kind} of source {self.source} at {self.sent_s:.2f} s: "
            f"{self.outcome or 'no answer'} after {self.answered_s - self.sent_s:.2f} s"
        )
