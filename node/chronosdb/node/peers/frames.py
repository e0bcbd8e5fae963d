"""Framing and authentication of peer traffic, without I/O.

    frame := length(4, big-endian) channel(1) body mac(16)

The MAC uses a key per connection and direction, and covers the frame's sequence number. Frames
therefore cannot be forged, altered, replayed, reordered or omitted. Handshake frames, which
establish the keys, have only a length and a body.
"""

import hmac
from enum import IntEnum
from hashlib import blake2b
from typing import Final

#: The frame size limit before a peer is authenticated.
HANDSHAKE_BYTES_MAX: Final = 1024
#: Fits a 1 MiB Raft batch plus one command, and the larger frames of other channels.
FRAME_BYTES_MAX: Final = 8 * 1024 * 1024
_LENGTH_BYTES: Final = 4
_MAC_BYTES: Final = 16
_CHANNEL_BYTES: Final = 1


class BadFrame(Exception):
    """The peer sent an invalid frame. Close the connection."""


class Channel(IntEnum):
    """The kind of traffic that a frame carries."""

    #: An empty frame that the receiver echoes, to show that the connection is alive.
    PING = 0
    RAFT = 1
    CALLS = 2
    #: Only in a tunnel: a description of the relayed client, and the bytes of its connection.
    CLIENT = 3
    RELAYED = 4


def framed(body: bytes) -> bytes:
    """Encode a handshake frame."""
    assert len(body) <= HANDSHAKE_BYTES_MAX, len(body)
    return len(body).to_bytes(_LENGTH_BYTES, "big") + body


class FrameReader:
    """Splits a byte stream into frames. Buffers at most one frame plus the latest input."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._limit = HANDSHAKE_BYTES_MAX

    def trust(self) -> None:
        """Raise the frame size limit, once the peer is authenticated."""
        self._limit = FRAME_BYTES_MAX

    def receive(self, data: bytes | bytearray | memoryview) -> None:
        """Buffer received bytes."""
        self._buffer += data

    def next_frame(self) -> bytes | None:
        """Return the next frame without its length prefix, or None if it is incomplete.

        Raises:
            BadFrame: the frame exceeds the size limit.
        """
        if len(self._buffer) < _LENGTH_BYTES:
            return None
        length = int.from_bytes(self._buffer[:_LENGTH_BYTES], "big")
        if length > self._limit:
            raise BadFrame(
                f"a frame of {length:,} bytes is over the limit of {self._limit:,} bytes"
            )
        end = _LENGTH_BYTES + length
        if len(self._buffer) < end:
            return None
        frame = bytes(self._buffer[_LENGTH_BYTES:end])
        del self._buffer[:end]
        return frame


class Sealer:
    """Adds MACs to the outgoing frames of one connection, in order."""

    def __init__(self, key: bytes) -> None:
        self._keyed = blake2b(key=key, digest_size=_MAC_BYTES)
        self._count = 0

    def seal(self, channel: int, body: bytes | memoryview) -> bytes:
        """Encode the next frame, including its length prefix and MAC."""
        content = channel.to_bytes(_CHANNEL_BYTES, "big") + body
        length = len(content) + _MAC_BYTES
        assert length <= FRAME_BYTES_MAX, length
        mac = _mac(self._keyed, self._count, content)
        self._count += 1
        return length.to_bytes(_LENGTH_BYTES, "big") + content + mac


class Opener:
    """Verifies the incoming frames of one connection, in order."""

    def __init__(self, key: bytes) -> None:
        self._keyed = blake2b(key=key, digest_size=_MAC_BYTES)
        self._count = 0

    def open(self, frame: bytes) -> tuple[int, bytes]:
        """Verify the next frame and return its channel and body.

        Raises:
            BadFrame: the MAC is wrong, or the frame is out of sequence.
        """
        content = frame[:-_MAC_BYTES]
        mac = frame[-_MAC_BYTES:]
        if len(frame) < _CHANNEL_BYTES + _MAC_BYTES or not hmac.compare_digest(
            mac, _mac(self._keyed, self._count, content)
        ):
            raise BadFrame("frame authentication failed")
        self._count += 1
        return content[0], content[_CHANNEL_BYTES:]


def _mac(keyed: blake2b, count: int, content: bytes) -> bytes:
    sequence = count.to_bytes(8, "big")
    state = keyed.copy()
    state.update(sequence + content)
    return state.digest()
