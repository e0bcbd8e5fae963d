"""Raft messages over the peers' connections."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from typing_extensions import override

from chronosdb.node.peers.frames import BadFrame, Channel
from chronosdb.node.peers.peers import Peers
from chronosdb.raft import BadMessageError, Message, Transport
from chronosdb.wire.unreadable import UNREADABLE

_DECODER: msgspec.msgpack.Decoder[dict[str, Any]] = msgspec.msgpack.Decoder(dict[str, Any])


class RaftChannel(Transport):
    """Sends Raft messages over peer connections, and passes received ones to a callback."""

    def __init__(self, peers: Peers, deliver: Callable[[str, Message], None]) -> None:
        self._peers = peers
        self._deliver = deliver
        peers.handle(Channel.RAFT, self._receive)

    @override
    def send(self, peer: str, message: Message) -> bool:
        return self._peers.send(peer, Channel.RAFT, msgspec.msgpack.encode(message))

    @override
    def has_capacity(self, peer: str) -> bool:
        return self._peers.has_capacity(peer)

    def _receive(self, peer: str, body: bytes) -> None:
        try:
            self._deliver(peer, _DECODER.decode(body))
        except (*UNREADABLE, BadMessageError) as error:
            raise BadFrame(f"invalid Raft message: {error}") from None
