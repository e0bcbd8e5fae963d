"""Wakes those who wait for jobs of one partition, when a record may have ended theirs."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from math import inf
from typing import final

from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.firing import Firing
from chronosdb.node.partition.stored.records import Kind, Run
from chronosdb.wal import Record


class Waiter:
    """One wait, which is told of each record that concerns its event."""

    def __init__(self, offset: int, group: str | None, expires_ms: float) -> None:
        self.offset = offset
        self.group = group
        self.expires_ms = expires_ms
        #: Both are known once the event has fired. The position can move on to a retried dead letter.
        self.firing: Firing | None = None
        self.position: int | None = None

    def concern(self, part: Record | None) -> None:
        """Note a record that names the event; None if the node has stopped leading."""

    def after_commit(self) -> None:
        """Go on, now that a commit with such records is applied."""
        raise NotImplementedError


@final
class Watch:
    """The waiters of one partition. While there are none, the partition has no such object."""

    def __init__(self, leader: Partition) -> None:
        self._leader = leader
        #: The inner dicts are ordered sets, so that simulations are deterministic.
        self._by_offset: dict[int, dict[Waiter, None]] = {}
        self._by_position: dict[int, dict[Waiter, None]] = {}
        self._concerned: dict[Waiter, None] = {}
        self._unfollow = leader.history().follow(self._after_commit)
        leader.set_watcher(self)

    def add(self, waiter: Waiter) -> None:
        """Begin a wait."""
        self._by_offset.setdefault(waiter.offset, {})[waiter] = None

    def place(self, waiter: Waiter, position: int) -> None:
        """Have a waiter woken by the records that name a position."""
        _discard(self._by_position, waiter.position, waiter)
        waiter.position = position
        self._by_position.setdefault(position, {})[waiter] = None

    def remove(self, waiter: Waiter) -> bool:
        """End a wait. After the last one, leave the partition and return True."""
        _discard(self._by_offset, waiter.offset, waiter)
        _discard(self._by_position, waiter.position, waiter)
        self._concerned.pop(waiter, None)
        if not self._by_offset:
            self._unfollow()
            del self._unfollow  # It refers to this object.
            self._leader.set_watcher(None)
        return not self._by_offset

    def awaits(self, runs: Sequence[Run]) -> bool:
        """Tell whether anybody waits for one of some positions."""
        return any(self._within(runs))

    def applied(self, record: Record) -> None:
        """Tell the waiters whose events a committed record names."""
        for part in records.parts(record):
            self._tell(self._named(part), part)

    def _tell(self, waiters: Iterable[Waiter], part: Record | None) -> None:
        for waiter in waiters:
            waiter.concern(part)
            self._concerned[waiter] = None

    def _named(self, part: Record) -> Iterable[Waiter]:
        match part.kind:
            case Kind.FIRE:
                self._fire(part)
            case Kind.CANCEL:
                offsets = records.read_cancel(part).tolist()
                return chain.from_iterable(self._by_offset.get(one, ()) for one in offsets)
            case Kind.GROUP if records.read_group(part).start == records.ENDED:
                return self._all()
            case Kind.ERASE | Kind.START | Kind.HIDE:
                return self._all()
        return self._within(_positions_named(part))

    def _fire(self, record: Record) -> None:
        due = records.read_due(record)
        for row, offset in enumerate(due.offsets.tolist()):
            for waiter in self._by_offset.get(offset, ()):
                waiter.firing = Firing(record.position + row, record.ts_ms, due.due_ms.item(row))
                self.place(waiter, waiter.firing.position)
                if waiter.expires_ms < inf:
                    self._tell([waiter], record)

    def _within(self, runs: Iterable[Run]) -> Iterator[Waiter]:
        table = self._by_position
        for start, stop in runs:
            is_long = stop - start > len(table)
            for at in (
                [one for one in table if start <= one < stop] if is_long else range(start, stop)
            ):
                yield from table.get(at, ())

    def _all(self) -> Iterator[Waiter]:
        return chain.from_iterable(self._by_offset.values())

    def _after_commit(self) -> None:
        if not self._leader.leads:
            self._tell(self._all(), None)
        while self._concerned:
            self._concerned.popitem()[0].after_commit()


def _positions_named(part: Record) -> Sequence[Run]:
    """Return the positions whose jobs a record may have ended or failed."""
    match part.kind:
        case Kind.SETTLE:
            return records.read_settle(part).pairs
        case Kind.FAILURE:
            return records.unpack_runs(records.read_failure(part).runs)
        case Kind.WITHDRAW:
            return records.unpack_runs(part.body)
        case Kind.GROUP:
            return [(0, records.read_group(part).start)]
    return ()


def _discard(table: dict[int, dict[Waiter, None]], key: int | None, waiter: Waiter) -> None:
    if key is not None:
        del table[key][waiter]
        if not table[key]:
            del table[key]
