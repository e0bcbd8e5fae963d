"""Selects the demo's input records and compresses their timestamps into event due times."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from chronosdb.node.commands.demo.sources import Entry

#: Pause lengths at which to split the records into windows. None means no split.
_PAUSES_S: Final = (10, 60, 600, 3600, 24 * 3600, None)
_SLOTS: Final = 300


@dataclass(frozen=True, slots=True)
class Timetable:
    """The demo's input records, and the time span over which they are scheduled as events."""

    entries: Sequence[Entry]
    start_ms: int
    span_ms: int

    @property
    def recorded_ms(self) -> int:
        """The original time span of the records."""
        return _duration_ms(self.entries)

    @property
    def due_ms(self) -> list[int]:
        """Each input record's due time, with the original spacing scaled to the demo's duration."""
        first = self.entries[0].recorded_ms
        scale = self.span_ms / max(1, self.recorded_ms)
        return [
            self.start_ms + round((entry.recorded_ms - first) * scale) for entry in self.entries
        ]


def busiest_window(entries: Sequence[Entry], limit: int) -> Sequence[Entry]:
    """Choose up to `limit` consecutive records that give the demo the steadiest activity.

    The candidates are found by splitting the records wherever there is a long pause. Each
    candidate's time span is divided into 300 equal slots. The candidate with the most non-empty
    slots wins. Ties go to the one with more records.
    """
    assert len(entries) >= 1
    assert limit >= 1
    stretches = [stretch[:limit] for pause_s in _PAUSES_S for stretch in _divided(entries, pause_s)]
    return max(stretches, key=lambda stretch: (_slots_used(stretch), len(stretch)))


def _divided(entries: Sequence[Entry], pause_s: int | None) -> list[Sequence[Entry]]:
    if pause_s is None:
        return [entries]
    cuts = [
        i
        for i, (before, after) in enumerate(pairwise(entries), 1)
        if after.recorded_ms - before.recorded_ms > pause_s * 1000
    ]
    return [entries[start:stop] for start, stop in pairwise([0, *cuts, len(entries)])]


def _slots_used(entries: Sequence[Entry]) -> int:
    first = entries[0].recorded_ms
    whole = max(1, _duration_ms(entries))
    return len({(entry.recorded_ms - first) * (_SLOTS - 1) // whole for entry in entries})


def _duration_ms(entries: Sequence[Entry]) -> int:
    return entries[-1].recorded_ms - entries[0].recorded_ms
