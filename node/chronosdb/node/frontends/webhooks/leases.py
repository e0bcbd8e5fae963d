"""Keeps the leases of a webhook's calls alive, and settles them in batches."""

import logging
import math
from collections import defaultdict
from typing import Final, Literal, NamedTuple

import trio

from chronosdb.node.api.operations.stateless import MAX_PULL_EVENTS, Lease, SettleLeases, Verdict
from chronosdb.node.api.service import Session
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.wire.errors import ChronosError

logger = logging.getLogger(__name__)

#: How long an extension is retried. An ack or a nack is retried for as long as the sender runs.
_RETRY_S: Final = 10.0
#: A renewal tells a new leader of a lease, and the sender of a stop, which must take under a second.
_RENEWAL_S_MAX: Final = 0.75


class Settlement(NamedTuple):
    """The last fields of a `SettleLeases` request."""

    verdict: Verdict
    ms: int | None = None
    reason: str = ""
    counts: bool = True
    at_least: bool = False
    release: Literal["interrupted"] | None = None
    reported_as: Literal["unstarted", "interrupted"] | None = None


class Leases:
    """The leases of one sender. `on_settled` is set whenever `unsettled` has decreased."""

    def __init__(
        self, session: Session, topic: str, group: str, nursery: trio.Nursery, on_settled: Signal
    ) -> None:
        #: The leases that wait to be sent to their leaders, or for the response.
        self.unsettled = 0
        self._session = session
        self._group = topic, group
        self._nursery = nursery
        self._on_settled = on_settled
        #: Each with the scope around its call, once that has begun.
        self._held: dict[tuple[int, Lease], trio.CancelScope | None] = {}
        #: The events whose acks are on their way.
        self._acking = set[tuple[int, int, int]]()
        self._holds_some = Signal()
        self._lease_ms = 0
        #: Invariant: each queue has a task that empties it.
        self._queues = defaultdict[tuple[int, Settlement], list[Lease]](list)
        nursery.start_soon(self._keep_alive)

    def keep_extending(self, partition: int, lease: Lease, lease_ms: int) -> None:
        """Extend a lease until it is settled, so that a call may outlast the ack timeout."""
        self._held.setdefault((partition, lease))
        self._lease_ms = lease_ms
        self._holds_some.set()

    def cancel_on_stop(self, partition: int, lease: Lease, scope: trio.CancelScope) -> None:
        """Cancel the scope of a held event's call if the event is to stop before it is settled."""
        self._held[partition, lease] = scope

    def settle(self, partition: int, lease: Lease, settlement: Settlement) -> None:
        """Ack or nack a lease in the background."""
        self._held.pop((partition, lease), None)
        if settlement.verdict == "ack":
            self._acking.add(_event(partition, lease))
        self._queue(partition, lease, settlement)

    def is_acking(self, partition: int, lease: Lease) -> bool:
        """Tell whether a delivery repeats an event whose ack has not reached its leader yet."""
        return _event(partition, lease) in self._acking

    async def _keep_alive(self) -> None:
        while True:
            if not self._held:
                await self._holds_some.wait()
            await trio.sleep(min(self._lease_ms / 3000, _RENEWAL_S_MAX))
            extension = Settlement("extend", self._lease_ms)
            busy = {partition for partition, queued in self._queues if queued == extension}
            for partition, lease in sorted(self._held):
                if partition not in busy:
                    self._queue(partition, lease, extension)

    def _queue(self, partition: int, lease: Lease, settlement: Settlement) -> None:
        if (partition, settlement) not in self._queues:
            self._nursery.start_soon(self._empty, partition, settlement)
        self._queues[partition, settlement].append(lease)
        self.unsettled += 1

    async def _empty(self, partition: int, settlement: Settlement) -> None:
        queue = self._queues[partition, settlement]
        while batch := queue[:MAX_PULL_EVENTS]:
            del queue[:MAX_PULL_EVENTS]
            await self._send(SettleLeases(*self._group, partition, batch, **settlement._asdict()))
            if settlement.verdict == "ack":
                self._acking.difference_update(_event(partition, lease) for lease in batch)
            self.unsettled -= len(batch)
            self._on_settled.set()
        del self._queues[partition, settlement]

    async def _send(self, request: SettleLeases) -> None:
        backoff = Backoff(0.02, 0.5)
        give_up_s = trio.current_time() + _RETRY_S if request.verdict == "extend" else math.inf
        while True:
            try:
                answer = await self._session.settle_leases(request)
            except ChronosError as error:
                if error.retryable and trio.current_time() < give_up_s:
                    await trio.sleep(backoff.next_s())
                    continue
                logger.info(
                    "cannot %s events of webhook %s/%s, so they may be sent again: %s",
                    request.verdict,
                    *self._group,
                    error,
                )
            else:
                for lease in answer.stopping:
                    if scope := self._held.get((request.partition, lease)):
                        scope.cancel()
            return


def _event(partition: int, lease: Lease) -> tuple[int, int, int]:
    """Return what all leases of one event have in common."""
    return partition, lease.position, lease.generation
