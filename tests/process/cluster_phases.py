"""Split a failover into phases, using the timestamps in the nodes' logs."""

from __future__ import annotations

import re
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final, Self

_LINE: Final = re.compile(r"([0-9-]+ [0-9:]+),([0-9]{3}) [A-Z]+ +[a-z_.]+: (.*)")


@dataclass(frozen=True, slots=True)
class Phases:
    """The consecutive phases of an outage. A phase missing from the logs counts in the next."""

    #: Until the controller, possibly a new one, detected the leader's failure.
    noticed_s: float
    #: Until the new leader learned of its election.
    elected_s: float
    #: Until the new leader accepted requests.
    opened_s: float
    #: Until the client found the new leader and got a response.
    answered_s: float

    @classmethod
    def of(
        cls, logs: Iterable[Path], victim: str, name: str, killed_s: float, acked_s: float
    ) -> Self:
        """Measure partition `name`'s failover from `victim`. Times are Unix seconds."""
        marks = (
            f"state change: node {victim} is fenced",
            f"partition {name}: leading epoch ",
            f"partition {name}: serving from",
        )
        said = [
            (at_s, text)
            for log in logs
            for at_s, text in _lines(log)
            if killed_s <= at_s <= acked_s
        ]
        ends, reached_s = [], killed_s
        for mark in marks:
            reached_s = max(
                reached_s, min((s for s, text in said if text.startswith(mark)), default=reached_s)
            )
            ends.append(reached_s)
        noticed_s, elected_s, opened_s = ends
        return cls(
            noticed_s - killed_s,
            elected_s - noticed_s,
            opened_s - elected_s,
            acked_s - opened_s,
        )

    def __str__(self) -> str:
        return (
            f"noticed after {self.noticed_s:.2f} s, elected {self.elected_s:.2f} s later,"
            f" served {self.opened_s:.2f} s later, answered {self.answered_s:.2f} s later"
        )


def middle(phases: Sequence[Phases]) -> Phases:
    """Return the median of each phase."""
    return Phases(
        statistics.median(one.noticed_s for one in phases),
        statistics.median(one.elected_s for one in phases),
        statistics.median(one.opened_s for one in phases),
        statistics.median(one.answered_s for one in phases),
    )


def _lines(log: Path) -> Iterable[tuple[float, str]]:
    for line in log.read_text(errors="replace").splitlines():
        if match := _LINE.fullmatch(line):
            yield datetime.fromisoformat(match[1]).timestamp() + int(match[2]) / 1000, match[3]
