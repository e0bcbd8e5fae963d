"""Tells the node that leads the metadata which members are attached here: on a change, and on and on."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, Protocol

import trio

from chronosdb.node.groups.reports import (
    METHOD,
    AttachedMembers,
    Report,
    ReportStatus,
    decode_status,
    encode_report,
)
from chronosdb.node.peers.frames import FRAME_BYTES_MAX
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
from chronosdb.node.runtime.clock import Signal
from chronosdb.node.runtime.random_source import RandomSource

logger = logging.getLogger(__name__)

#: Changes gather for so long.
_GATHER_S: Final = 0.1
#: A report is repeated so often. Three that are lost, and the members are taken for gone.
_INTERVAL_S: Final = 0.75
#: After one that was not received.
_RETRY_S: Final = 0.15
_ANSWER_S: Final = 1.0
_BYTES_MAX: Final = FRAME_BYTES_MAX // 2


class Leadership(Protocol):
    """What is needed of the metadata."""

    @property
    def leader(self) -> str | None:
        """The node that leads them."""
        ...


class Reporter:
    """Reports the members of one node."""

    def __init__(
        self,
        me: str,
        metadata: Leadership,
        calls: RpcEndpoint,
        random: RandomSource,
        *,
        attached: Callable[[], list[AttachedMembers]],
        local: Callable[[str, Report], ReportStatus],
    ) -> None:
        """`attached` says who is; `here` takes the report where this node itself leads."""
        self._me = me
        self._metadata = metadata
        self._calls = calls
        self._attached = attached
        self._local = local
        self._incarnation = random.getrandbits(62)
        self._number = 0
        self._said: list[AttachedMembers] | None = None
        #: Who knows the report with the present number.
        self._known_by: str | None = None
        self._changed = Signal()

    def changed(self) -> None:
        """There may be other members."""
        self._changed.set()

    async def run(self) -> None:
        """Report, for ever."""
        while True:
            received = await self._report()
            with trio.move_on_after(_INTERVAL_S if received else _RETRY_S):
                await self._changed.wait()
            await trio.sleep(_GATHER_S)

    async def _report(self) -> bool:
        attached = self._attached()
        if attached != self._said:
            self._number += 1
            self._said = attached
            self._known_by = None
        leader = self._metadata.leader
        if leader is None:
            return False
        if leader != self._known_by:
            return await self._say(leader, attached)
        reception = await self._tell(leader, None)
        if reception is ReportStatus.UNKNOWN:
            return await self._say(leader, attached)
        return reception is ReportStatus.KNOWN

    async def _say(self, leader: str, attached: list[AttachedMembers]) -> bool:
        """Send all of it; whether that is all there is to do for now."""
        if len(encode_report(Report(self._incarnation, self._number, attached))) > _BYTES_MAX:
            logger.error("more members are attached than a report can name: nobody hears of them")
            return True
        reception = await self._tell(leader, attached)
        self._known_by = leader if reception is ReportStatus.KNOWN else None
        return reception is ReportStatus.KNOWN

    async def _tell(self, leader: str, attached: list[AttachedMembers] | None) -> ReportStatus:
        report = Report(self._incarnation, self._number, attached)
        if leader == self._me:
            return self._local(self._me, report)
        body = encode_report(report)
        with trio.move_on_after(_ANSWER_S):
            try:
                return decode_status(await self._calls.request(leader, METHOD, body))
            except RpcFailed as error:
                logger.debug("members: %s", error)
        return ReportStatus.NOT_MINE
