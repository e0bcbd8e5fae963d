"""The interface for outgoing Raft messages. Incoming ones go to `Replica.deliver`.

A peer's messages may be lost but not reordered. Once a new connection has delivered a message,
older connections from that peer must deliver nothing more.
"""

from typing import Any, Protocol, TypeAlias

#: A Raft message as plain data, validated on receipt by `messages.check`.
Message: TypeAlias = dict[str, Any]


class Transport(Protocol):
    """Sends messages to peers."""

    def send(self, peer: str, message: Message, /) -> bool:
        """Queue a message without blocking; return False if it is dropped."""

    def has_capacity(self, peer: str, /) -> bool:
        """Return whether the queue to `peer` can take a large message now."""


class NoPeers:
    """The transport of a standalone node, which never sends."""

    def send(self, peer: str, message: Message, /) -> bool:
        raise AssertionError(f"a standalone node tried to send to {peer}: {message}")

    def has_capacity(self, peer: str, /) -> bool:
        raise AssertionError(f"a standalone node has no send queue for {peer}")
