"""Responses to acks=all publishes, deferred until every in-sync replica has the events."""

from __future__ import annotations

from collections import deque
from contextlib import suppress

from chronosdb.node.partition.writing.acks import Deposed, Replication
from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.node.runtime.clock import Signal


class DeferredResponses:
    """Responses to acks=all publishes that wait for all in-sync replicas, while writes go on."""

    def __init__(self, replication: Replication) -> None:
        self._replication = replication
        #: In log order, each with the LSN that all in-sync replicas must reach.
        self._waiting: deque[tuple[int, Proposal]] = deque()
        self._added = Signal()

    def add(self, lsn: int, proposal: Proposal) -> None:
        """Hold back a write request's response until all in-sync replicas have reached `lsn`."""
        self._waiting.append((lsn, proposal))
        self._added.set()

    def take_all(self) -> list[Proposal]:
        """Remove and return the write requests that still await a response."""
        taken = [proposal for _, proposal in self._waiting]
        self._waiting.clear()
        return taken

    async def run(self) -> None:
        """Send responses as replicas catch up, until cancelled or deposed."""
        with suppress(Deposed):
            while True:
                await self._added.wait()
                while self._waiting:
                    await self._replication.fully_replicated(self._waiting[0][0])
                    if self._waiting:  # `take_all` may have run during the wait.
                        self._waiting.popleft()[1].committed()
