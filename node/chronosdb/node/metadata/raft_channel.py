"""Raft messages over the peers' connections.

A message may promise that the sender's disk holds a vote or an entry, so it is held back until the
changes made before it are durable. A slow disk would thereby silence its node, and cause elections
that cannot help if all disks are slow. The last heartbeat or ack is therefore repeated meanwhile.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple, override

import msgspec
import trio

from chronosdb.node.peers.frames import BadFrame, Channel
from chronosdb.node.peers.peers import Peers
from chronosdb.raft import BadMessageError, Message, Transport
from chronosdb.wire.unreadable import UNREADABLE

_DECODER: msgspec.msgpack.Decoder[dict[str, Any]] = msgspec.msgpack.Decoder(dict[str, Any])
#: Beyond this, the oldest held messages are dropped, as a network might drop them.
_HELD_MAX: Final = 1024
#: A write is overdue after about one Raft heartbeat.
_OVERDUE_S: Final = 0.15
#: After this long, a leader falls silent even if nothing shows that another disk is better.
_PATIENCE_S: Final = 10.0


class _Held(NamedTuple):
    peer: str
    message: Message
    since_s: float


class RaftChannel(Transport):
    """Sends Raft messages over peer connections, and passes received ones to a callback."""

    def __init__(
        self, peers: Peers, deliver: Callable[[str, Message], None], is_durable: Callable[[], bool]
    ) -> None:
        self._peers = peers
        self._deliver = deliver
        self._is_durable = is_durable
        #: The messages that wait for the write under way, and for the next one.
        self._writing: deque[_Held] = deque()
        self._held: deque[_Held] = deque(maxlen=_HELD_MAX)
        #: The last message sent to each peer.
        self._last: dict[str, Message] = {}
        #: Whether a leader stays silent during a write, so that another voter is elected.
        self.yields = False
        peers.handle(Channel.RAFT, self._receive)

    @override
    def send(self, peer: str, message: Message) -> bool:
        if self._is_durable() and not self._held:
            return self._send(peer, message)
        now_s = trio.current_time()
        self._held.append(_Held(peer, message, now_s))
        waited_s = now_s - (self._writing or self._held)[0].since_s
        if waited_s > _OVERDUE_S:
            self._keep_in_touch(peer, message, leads_on=waited_s < _PATIENCE_S and not self.yields)
        return self._peers.is_up(peer)

    @override
    def has_capacity(self, peer: str) -> bool:
        return self._peers.has_capacity(peer, Channel.RAFT) and not any(
            one.peer == peer and one.message.get("serialized") for one in self._held
        )

    def begin_write(self) -> None:
        """Note that all changes so far are being written."""
        self._writing, self._held = self._held, deque(maxlen=_HELD_MAX)

    def end_write(self) -> None:
        """Send the messages that waited for the write."""
        while self._writing:
            peer, message, _ = self._writing.popleft()
            self._send(peer, message)

    def _keep_in_touch(self, peer: str, held: Message, *, leads_on: bool) -> None:
        """Send a stand-in for a held heartbeat or ack that promises nothing new."""
        last = self._last.get(peer, {})
        if held["type"] == "next_node_idx" and not held["success"]:
            self._send(peer, held)  # The leader resends entries, which keeps the view current.
        elif (last.get("type"), last.get("term")) == (held["type"], held["term"]):
            is_heartbeat = "prevLogIdx" in last
            if (is_heartbeat and leads_on) or last.get("success"):
                self._send(peer, last)

    def _send(self, peer: str, message: Message) -> bool:
        self._last[peer] = message
        return self._peers.send(peer, Channel.RAFT, msgspec.msgpack.encode(message))

    def _receive(self, peer: str, body: bytes) -> None:
        try:
            self._deliver(peer, _DECODER.decode(body))
        except (*UNREADABLE, BadMessageError) as error:
            raise BadFrame(f"invalid Raft message: {error}") from None
