"""The checker's result: the coverage and violations of each invariant."""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from tests.proof.checker.columns import Mask, Rows

#: Summaries of the guarantees in docs/guarantees.md.
INVARIANTS: Final = {
    "I1": "acknowledged operations are in the log",
    "I2": "only published events appear, unchanged",
    "I3": "never early",
    "I4": "due events are delivered",
    "I5": "one id stores one event",
    "I6": "offsets, positions and first deliveries in order",
    "I7": "cursors never move back or pass an unsettled position",
    "I8": "acks are durable, and nothing acked is sent again",
    "I9": "epochs increase, and each has one leader",
    "I10": "replicas agree on committed records and never truncate them",
    "I11": "the high watermark never decreases",
    "I12": "replays return exactly the committed events in their range",
    "I13": "pending = published - fired - cancelled, in every response",
    "I14": "corruption is never mistaken for data or the end of the log",
    "I15": "after a failed write or sync nothing is acked",
    "I16": "every call returns, and publishing resumes soon after faults end",
    "I17": "a stepped clock fires nothing twice or early",
    "I19": "only handled events use attempts; one that kills workers fails alone",
    "I20": "a transaction takes effect completely and once, or not at all",
    "I24": "paused and limited groups keep their limits, and fair keys take turns",
    "I25": "an erased key is not read again, and leaves every disk",
    "I27": "an event starts again only for a cause, and a new leader is none",
    "I41": "a log line gives a reason for each second start, which its causes justify",
}
#: The number of violations per invariant that are kept in detail. All are counted.
KEPT: Final = 20

#: A history line and a row within it. None means the whole line.
Place = tuple[int, int | None]


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated invariant and the history lines that show it."""

    invariant: str
    text: str
    proof: tuple[Place, ...]


@dataclass(slots=True)
class Verdict:
    """The number of items checked and the violations found, by invariant."""

    #: Counts of checked items, by invariant and kind of item.
    judged: dict[str, Counter[str]] = field(default_factory=dict)
    broken: Counter[str] = field(default_factory=Counter)
    violations: list[Violation] = field(default_factory=list)

    def judge(self, invariant: str, what: str, count: int) -> None:
        """Add `count` items of kind `what` to an invariant's coverage."""
        self.judged.setdefault(invariant, Counter())[what] += int(count)

    def violate(self, invariant: str, text: str, *proof: Place) -> None:
        """Record a violation and the history lines that show it."""
        self.broken[invariant] += 1
        if self.broken[invariant] <= KEPT:
            self.violations.append(Violation(invariant, text, proof))

    def violate_rows(
        self,
        invariant: str,
        rows: Rows,
        wrong: Mask,
        text: Callable[[int], str],
        also: Callable[[int], Iterable[Place]] = lambda _: (),
    ) -> None:
        """Record a violation for each row in the mask `wrong`, with the message `text(index)`."""
        found = np.flatnonzero(wrong)
        for i in found[:KEPT].tolist():
            self.violate(invariant, text(i), place(rows, i), *also(i))
        if len(found) > KEPT:
            self.broken[invariant] += len(found) - KEPT

    @property
    def kept(self) -> bool:
        """Whether there are no violations."""
        return not self.broken.total()


def place(rows: Rows, i: int) -> Place:
    """Return the history line and row that table row `i` came from."""
    return int(rows["line"][i]), int(rows["row"][i])
