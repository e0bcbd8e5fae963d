"""Finds the partitions that a call by key can skip, with one request to each leader."""

from contextlib import suppress

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import SEARCH
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError


class KeyPlaces:
    """Asks the leaders' key filters, and answers for those of this node."""

    def __init__(self, broker: Broker, fanout: Fanout) -> None:
        self._broker = broker
        self._me = fanout.me
        fanout.serve(m.LocateKey, self._serve)

    async def absent(self, request: m.LocateKey) -> list[int]:
        """Return the partitions without the key. One whose leader does not answer is not listed."""
        router = self._broker.router
        absent = set(self._absent_here(request))

        async def ask(node: str) -> None:
            with suppress(ChronosError):
                absent.update((await router.request(node, request, m.KeyLocated, SEARCH)).absent)

        if others := sorted(router.leaders(request.topic) - {self._me}):
            async with trio.open_nursery() as nursery:
                for node in others:
                    nursery.start_soon(ask, node)
        return sorted(absent)

    async def _serve(self, _peer: str, request: m.LocateKey) -> m.KeyLocated:
        return m.KeyLocated(NO_REQUEST, self._absent_here(request))

    def _absent_here(self, request: m.LocateKey) -> list[int]:
        info = self._broker.topic(request.topic)
        return [
            index
            for index in range(info.partitions)
            if (leader := self._broker.leading(info, index)) is not None
            and leader.ancestry.partitions == info.partitions == request.partitions
            and leader.events.lacks_key(request.key)
        ]
