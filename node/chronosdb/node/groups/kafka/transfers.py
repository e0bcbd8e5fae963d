"""Passes the members of a Kafka group to its next coordinator, so that they need not join again.

A member that has to join again cannot commit the record in its hands, which is then repeated (I44).
If a transfer fails, the group forms again, as after a crash.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import trio

from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST, OfferKafkaGroup
from chronosdb.node.runtime.concurrency.tasks import run_each
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError

logger = logging.getLogger(__name__)

#: The time for sending all groups. A node that has returned waits as long for them. It is busy
#: with its partitions just then, and can take seconds to answer.
TRANSFER_S: Final = 5.0
#: An offer is kept for this long, which is ample for its sender to be fenced.
_OFFER_S: Final = 10.0
_OFFERS_BYTES_MAX: Final = 64 * 1024 * 1024
_CONCURRENT_OFFERS: Final = 32
_PAUSE_S: Final = 0.1


class Transfers:
    """Sends encoded groups to other nodes, and keeps those that they have offered."""

    def __init__(self, fanout: Fanout, on_offer: Callable[[str], None]) -> None:
        self._fanout = fanout
        self._on_offer = on_offer
        #: Each group with the time of its arrival, the oldest first.
        self._offers: dict[str, tuple[bytes, float]] = {}
        self._nbytes = 0
        fanout.serve(OfferKafkaGroup, self._keep)

    async def send(self, groups: Mapping[str, tuple[bytes, Sequence[str]]]) -> None:
        """Offer each group to the nodes that are listed with it."""

        async def offer(name: str) -> None:
            membership, nodes = groups[name]
            message = OfferKafkaGroup(name, membership)
            while True:
                responses = await self._fanout.each([*nodes], message, m.Done)
                errors = {n: one for n, one in responses.items() if isinstance(one, ChronosError)}
                if not (nodes := [node for node, error in errors.items() if error.retryable]):
                    break
                # A node that has just returned may not be connected yet.
                await trio.sleep(_PAUSE_S)
            for node, error in errors.items():
                logger.info("cannot pass Kafka group %r to node %s: %s", name, node, error)

        with trio.move_on_after(TRANSFER_S) as scope:
            await run_each(groups, offer, _CONCURRENT_OFFERS)
        if scope.cancelled_caught:
            logger.info("not all of %d Kafka groups were passed on in time", len(groups))

    def offered(self) -> list[str]:
        """List the groups that have been offered lately."""
        self._forget_old()
        return list(self._offers)

    def take(self, name: str) -> bytes | None:
        """Remove a group's offer, and return it."""
        self._forget_old()
        return self._remove(name) if name in self._offers else None

    async def _keep(self, _node: str, offer: OfferKafkaGroup) -> m.Done:
        self.take(offer.group)
        if self._nbytes + len(offer.membership) <= _OFFERS_BYTES_MAX:
            self._offers[offer.group] = offer.membership, trio.current_time()
            self._nbytes += len(offer.membership)
            self._on_offer(offer.group)
        await trio.lowlevel.checkpoint()
        return m.Done(NO_REQUEST)

    def _remove(self, name: str) -> bytes:
        membership, _ = self._offers.pop(name)
        self._nbytes -= len(membership)
        return membership

    def _forget_old(self) -> None:
        while self._offers:
            name, (_, arrived_s) = next(iter(self._offers.items()))
            if trio.current_time() - arrived_s < _OFFER_S:
                return
            self._remove(name)
