"""What each copy needs of its node."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from chronosdb.node.integrity.watermarks import Watermarks
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.node.replication.assignment import Assignment, Propose
from chronosdb.node.replication.fences import Fences
from chronosdb.node.replication.isr import InSync
from chronosdb.node.replication.leader import TermOwner, keep_room
from chronosdb.node.replication.messages import Trust
from chronosdb.node.replication.repair import Mender
from chronosdb.node.runtime.environment import Threads
from chronosdb.wal import DiskFull, Log

#: Between two looks whether a full disk has room.
_ROOM_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class CopyOwner:
    """The node, as its copies see it."""

    threads: Threads
    term: TermOwner
    propose: Propose
    lag_max_s: float
    fences: Fences
    #: Held by who changes the fences.
    promising: trio.Lock
    #: Copies that are being opened and of which the fences do not know yet.
    arriving: dict[str, str]
    mender: Mender
    watermarks: Watermarks

    def in_sync(self, identity: PartitionId, assignment: Assignment, name: str) -> InSync:
        """The ISR during a term that begins here."""
        return InSync(
            identity,
            assignment,
            me=self.term.me,
            lag_max_s=self.lag_max_s,
            propose=self.propose,
            name=name,
        )

    async def until_room(self, log: Log, lock: trio.Lock, refuse: Callable[[], None]) -> None:
        """Wait until a term could begin in a log, and `refuse` to lead meanwhile; then the space is kept.

        Whoever changes the log holds the lock.
        """
        while True:
            refuse()
            await trio.sleep(_ROOM_S)
            async with lock:
                with suppress(DiskFull):
                    await self.threads.run(keep_room, log, self.term.me)
                    return

    async def note_held(self, name: str, topic: str) -> None:
        """Note that there is this copy, before it acknowledges anything. Those that come together cost one write.

        Raises:
            DiskFull: it is not noted.
        """
        if name in self.fences.topics:
            return
        self.arriving[name] = topic
        try:
            async with self.promising:
                if name not in self.fences.topics:
                    await self.threads.run(self.fences.hold, dict(self.arriving))
        finally:
            self.arriving.pop(name, None)

    async def note_part(self, name: str) -> None:
        """Note that a copy is about to lack something that was committed. Raises DiskFull: it is not noted."""
        async with self.promising:
            await self.threads.run(self.fences.mark_part, name)

    async def note_unverified(self, name: str) -> None:
        """Note that a replica may lack records that it acknowledged. Raises DiskFull."""
        async with self.promising:
            await self.threads.run(self.fences.mark_unverified, [name])

    async def note_whole(self, name: str) -> None:
        """Note that a copy has everything that was committed; on a full disk that is noted later."""
        if self.fences.trust(name) is not Trust.WITNESS:
            async with self.promising:
                with suppress(DiskFull):
                    await self.threads.run(self.fences.mark_whole, name)
