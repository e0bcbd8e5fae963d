"""Check at each crash that all acknowledged and delivered events are on disk.

The history checker sees only the final logs, where a loss may be hidden: an event whose firing was
lost fires again, usually at the same position.
"""

import io
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, final

from chronosdb.node.commands.log import find_live_logs
from chronosdb.testing.machine import DATA_DIR
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import DataDir
from chronosdb.wal.truncation import finish_reset
from tests.proof.dump import dump, topic_names
from tests.proof.history import Outcome, Recorder, read_history

#: (partition, offset) or (partition, position).
_Place = tuple[int, int]


class Promised(NamedTuple):
    """The events that had been acknowledged and delivered at one moment."""

    topic: str
    acked: dict[_Place, str]
    delivered: dict[_Place, int]


@final
class DurabilityRecorder(Recorder):
    """A recorder that also tracks one topic's acknowledged and delivered events."""

    def __init__(self, topic: str, *args: Any) -> None:
        super().__init__(*args)
        self.topic = topic
        #: The id of each acknowledged event, by offset.
        self.acked: dict[_Place, str] = {}
        #: The offset of each delivered event, by position.
        self.delivered: dict[_Place, int] = {}
        self._publishing: dict[int, list[str]] = {}

    def promised(self) -> Promised:
        """Return a snapshot of the events acknowledged and delivered so far."""
        return Promised(self.topic, dict(self.acked), dict(self.delivered))

    def call(self, proc: str, f: str, args: dict[str, Any]) -> int:
        n = super().call(proc, f, args)
        if f == "publish" and args["topic"] == self.topic:
            self._publishing[n] = args["id"]
        return n

    def returned(
        self, n: int, outcome: Outcome, ret: dict[str, Any] | None = None, error: str = ""
    ) -> None:
        super().returned(n, outcome, ret, error)
        ids = self._publishing.pop(n, None)
        if ids is not None and ret is not None:
            places = zip(ret["partition"], ret["offset"], strict=True)
            self.acked.update(zip(places, ids, strict=True))

    def saw(self, f: str, seen: dict[str, Any] | None = None, proc: str = "") -> None:
        super().saw(f, seen, proc)
        if f == "deliver" and seen is not None and seen["topic"] == self.topic:
            places = zip(seen["partition"], seen["position"], strict=True)
            self.delivered.update(zip(places, seen["offset"], strict=True))


def lost(known: Promised, disks: Sequence[MemoryDisk], *, copies: int) -> list[str]:
    """Describe each acknowledged or delivered event that is on fewer than `copies` disks."""
    held = [_Held(log) for log in _logs(disks, known.topic)]
    return [
        *(
            f"I1: {name} was acked at offset {place[1]} of partition {place[0]} but is not on disk"
            for place, name in known.acked.items()
            if sum(one.stores(place, name) for one in held) < copies
        ),
        *(
            f"I6: position {place[1]} of partition {place[0]} was delivered but is not on disk"
            for place, offset in known.delivered.items()
            if sum(one.fired(place, offset) for one in held) < copies
        ),
    ]


class _Held:
    """A topic's events and firings as stored on one disk."""

    def __init__(self, log: Iterable[dict[str, Any]]) -> None:
        self._ids: dict[_Place, str] = {}
        self._offsets: dict[_Place, int] = {}
        #: The first offset and position of each partition that retention has not deleted.
        self._first: dict[int, tuple[int, int]] = {}
        for seen in log:
            if seen["what"] == "publish":
                _enter(self._ids, seen, seen["id"])
            elif seen["what"] == "fire":
                _enter(self._offsets, seen, seen["offset"])
            elif seen["what"] == "begin":
                self._first[seen["partition"]] = seen["offset"], seen["position"]

    def stores(self, place: _Place, name: str) -> bool:
        """Return whether the event is at this offset, or retention deleted the offset."""
        first, _ = self._first.get(place[0], (0, 0))
        return place[1] < first or self._ids.get(place) == name

    def fired(self, place: _Place, offset: int) -> bool:
        """Return whether the offset fired at this position, or retention deleted the position."""
        _, first = self._first.get(place[0], (0, 0))
        return place[1] < first or self._offsets.get(place) == offset


def _logs(disks: Sequence[MemoryDisk], topic: str) -> Iterator[list[dict[str, Any]]]:
    """Yield each disk's log lines for a topic, even if that disk's metadata lacks the topic."""
    topics: dict[int, str] = {}
    for disk in disks:
        topics |= topic_names(disk, DATA_DIR)
    for disk in disks:
        for directory in find_live_logs(disk, DataDir(DATA_DIR).partitions):
            finish_reset(disk, directory, None)  # As a restart would. The disk is a copy.
        sink = io.BytesIO()
        dump(Recorder(sink, lambda: 0, lambda: 0), disk, DATA_DIR, topics)
        lines = read_history(sink.getvalue().splitlines(keepends=True))
        yield [line.seen for line in lines if line.seen and line.seen["topic"] == topic]


def _enter(table: dict[_Place, Any], seen: dict[str, Any], column: list[Any]) -> None:
    for number, value in enumerate(column, seen["first"]):
        table[seen["partition"], number] = value
