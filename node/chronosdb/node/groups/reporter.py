"""Reports this node's group members to the Raft leader, on every change and periodically."""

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
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.random_source import RandomSource

logger = logging.getLogger(__name__)

#: Membership changes are batched for this long.
_BATCH_S: Final = 0.1
#: Interval between reports. After three lost reports the Raft leader drops this node's members.
_INTERVAL_S: Final = 0.75
_RETRY_S: Final = 0.15
_TIMEOUT_S: Final = 1.0
_BYTES_MAX: Final = FRAME_BYTES_MAX // 2


class Leadership(Protocol):
    """The interface through which the member reporter finds the current Raft leader."""

    @property
    def leader(self) -> str | None:
        """The current Raft leader, if known."""
        ...


class Reporter:
    """Tells the Raft leader which consumer group members are connected to this node."""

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
        """Set up the reporting of this node's consumer group members to the Raft leader.

        The `attached` callback returns the connected members. If this node is itself the Raft
        leader, reports go to the `local` callback instead of over the network.
        """
        self._me = me
        self._metadata = metadata
        self._calls = calls
        self._attached = attached
        self._local = local
        self._incarnation = random.getrandbits(62)
        self._number = 0
        self._reported: list[AttachedMembers] | None = None
        #: The node that has acknowledged the current report.
        self._known_by: str | None = None
        self._changed = Signal()

    def changed(self) -> None:
        """Schedule a report to the Raft leader, because consumers may have joined or left."""
        self._changed.set()

    async def run(self) -> None:
        """Report this node's consumer group members to the Raft leader until cancelled."""
        while True:
            received = await self._report()
            with trio.move_on_after((_INTERVAL_S if received else _RETRY_S) + _BATCH_S):
                await self._changed.wait()
                await trio.sleep(_BATCH_S)

    async def _report(self) -> bool:
        attached = self._attached()
        if attached != self._reported:
            self._number += 1
            self._reported = attached
            self._known_by = None
        leader = self._metadata.leader
        if leader is None:
            return False
        if leader != self._known_by:
            return await self._send_full(leader, attached)
        status = await self._send(leader, None)
        if status is ReportStatus.UNKNOWN:
            return await self._send_full(leader, attached)
        return status is ReportStatus.KNOWN

    async def _send_full(self, leader: str, attached: list[AttachedMembers]) -> bool:
        """Send the Raft leader all local group members; return False if a retry is needed."""
        if len(encode_report(Report(self._incarnation, self._number, attached))) > _BYTES_MAX:
            logger.error("cannot report group members to the Raft leader: the list is too large")
            return True
        status = await self._send(leader, attached)
        self._known_by = leader if status is ReportStatus.KNOWN else None
        return status is ReportStatus.KNOWN

    async def _send(self, leader: str, attached: list[AttachedMembers] | None) -> ReportStatus:
        report = Report(self._incarnation, self._number, attached)
        if leader == self._me:
            return self._local(self._me, report)
        body = encode_report(report)
        with trio.move_on_after(_TIMEOUT_S):
            try:
                return decode_status(await self._calls.request(leader, METHOD, body))
            except RpcFailed as error:
                logger.debug("cannot report group members to the Raft leader: %s", error)
        return ReportStatus.NOT_LEADER
