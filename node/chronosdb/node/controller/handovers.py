"""Asks leaders to let somebody else have everything before he is elected in their place."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Final

import trio

from chronosdb.node.controller.election_rules import Key, Seat
from chronosdb.node.peers.rpc import CallFailed, Calls
from chronosdb.node.replication.messages import BadMessage, Handover, decode, encode

logger = logging.getLogger(__name__)

#: Leaders that are ready wait for a second at most: who takes longer does not keep them waiting.
_TIMEOUT_S: Final = 0.5
#: Trying holds up publishers: the same heir is asked for again after so long, another one after so long.
_PAUSE_S: Final = 5.0
_NEXT_S: Final = 1.0


class Handovers:
    """The controller's questions to leaders that work well, and are to be relieved."""

    def __init__(self, me: str, calls: Calls) -> None:
        self._me = me
        self._calls = calls
        #: How this node itself is asked.
        self.here: Callable[[Handover], Awaitable[bool]] | None = None
        #: When each heir was last asked for in vain.
        self._in_vain_s: dict[Key, dict[str, float]] = {}

    def rests(self, seat: Seat) -> bool:
        """Whether it was asked for in vain just now; others come first then."""
        in_vain_s = self._in_vain_s.get(seat.key, {})
        again_s = in_vain_s.get(seat.wanted, -inf) + _PAUSE_S
        next_s = max(in_vain_s.values(), default=-inf) + _NEXT_S
        return trio.current_time() < max(again_s, next_s)

    async def prepare(self, seats: Sequence[Seat]) -> list[Seat]:
        """Those of `seats` whose heir is level, and whose leader waits for the election."""
        ready: list[Seat] = []
        since_s = trio.current_time() - _PAUSE_S
        self._in_vain_s = {k: s for k, s in self._in_vain_s.items() if max(s.values()) > since_s}
        async with trio.open_nursery() as nursery:
            for seat in seats:
                if not self.rests(seat):
                    nursery.start_soon(self._ask, seat, ready)
        return ready

    async def _ask(self, seat: Seat, ready: list[Seat]) -> None:
        level = False
        with trio.move_on_after(_TIMEOUT_S):
            try:
                level = await self._answer(seat)
            except (CallFailed, BadMessage) as error:
                logger.info("no handover of %s/%d: %s", seat.topic, seat.partition, error)
        if level:
            ready.append(seat)
        else:
            self._in_vain_s.setdefault(seat.key, {})[seat.wanted] = trio.current_time()

    async def _answer(self, seat: Seat) -> bool:
        question = Handover(*seat.key, seat.epoch, seat.wanted)
        if seat.leader == self._me:
            return self.here is None or await self.here(question)
        return decode(await self._calls.ask(seat.leader, "handover", encode(question)), bool)
