"""Ends expired events, but settles them only once trusted time has passed their expiry (I28).

Until then the clock may be wrong, so the events are only *set aside*: they are not delivered and
hold up no other event, but can be revived. That is not logged, because the next leader would find
them expired too.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.stored.records import Run, SettleReason
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.scheduling.agenda import Agenda
from chronosdb.sched import RunSet

_REVIEW_MS: Final = 1000
#: The most batches that a group has set aside. Further events join its last batch.
_BATCHES_MAX: Final = 64


@dataclass(slots=True)
class _Batch:
    """Events that were set aside together."""

    positions: RunSet
    #: The latest expiry among them.
    expires_ms: int


class Expirer:
    """Ends the expired events of one partition's groups. `opened` finds a group by its name."""

    def __init__(self, clock: Clock, agenda: Agenda, opened: Callable[[str], Group | None]) -> None:
        self._clock = clock
        self._agenda = agenda
        self._opened = opened
        self._aside: dict[str, tuple[Group, deque[_Batch]]] = {}

    def end(self, group: Group, runs: Iterable[Run], expires_ms: int) -> None:
        """Settle or set aside events, the last of which expired at `expires_ms`."""
        if expires_ms <= self._clock.trusted_ms():
            group.skip(runs, SettleReason.EXPIRED)
            return
        if self._opened(group.name) is not group:
            return
        if group.name not in self._aside or self._aside[group.name][0] is not group:
            self._aside[group.name] = group, deque()
        _, batches = self._aside[group.name]
        if len(batches) < _BATCHES_MAX:
            batches.append(_Batch(RunSet(), expires_ms))
        batch = batches[-1]
        batch.expires_ms = max(batch.expires_ms, expires_ms)
        for run in runs:
            group.queue.set_aside(*run)
            batch.positions.add(*run)
        group.host.wake()
        self._agenda.after(_REVIEW_MS, self._review, _REVIEW_MS)

    def close(self) -> None:
        """Leave the events that are set aside to the next leader."""
        self._aside.clear()
        self._agenda.cancel(self._review)

    def _review(self) -> None:
        """Check the events that are set aside, every `_REVIEW_MS` for as long as any remain."""
        for name, (group, batches) in list(self._aside.items()):
            if self._opened(name) is group:
                self._resolve(group, batches)
            else:
                batches.clear()
            if not batches:
                del self._aside[name]
        if self._aside:
            self._agenda.after(_REVIEW_MS, self._review, _REVIEW_MS)

    def _resolve(self, group: Group, batches: deque[_Batch]) -> None:
        """Settle the batches whose expiry trusted time has passed.

        If the clock has been set back to before a remaining batch's expiry, revive all the group's
        other events. Those that have still expired are set aside again when their turn comes.
        """
        trusted_ms = self._clock.trusted_ms()
        while batches and batches[0].expires_ms <= trusted_ms:
            group.skip(batches.popleft().positions, SettleReason.EXPIRED)
        reached_ms = group.host.committer.stamper.reached_ms(self._clock.now_ms())
        if any(batch.expires_ms > reached_ms for batch in batches):
            batches.clear()
            group.queue.revive(group.saved.retries, self._clock.now_ms())
            group.host.wake()
