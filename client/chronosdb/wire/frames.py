"""Framing: a u32 big-endian length, then that many bytes of one msgpack message."""

import struct
from typing import Final

from chronosdb.wire.errors import ProtocolError

LENGTH_BYTES: Final = 4
_LENGTH: Final = struct.Struct(">I")
#: Below this size, copying a frame twice is faster than creating a memoryview.
_SMALL_BYTES: Final = 4096


def frame(body: bytes) -> bytes:
    """Prefix `body` with its length."""
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


class FrameDecoder:
    """An incremental decoder that splits a byte stream into frames.

    Memory use depends on the bytes received, not on the length a peer announces. A frame over
    `limit` is rejected as soon as its length is read.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._buffer = bytearray()

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        """Buffer received bytes until `next_frame` splits them into frames."""
        self._buffer += data

    def next_frame(self) -> bytes | None:
        """Return the next complete frame, or None if more bytes are needed.

        Raises:
            ProtocolError: the peer announced an empty frame or one over the limit.
        """
        buffer = self._buffer
        if len(buffer) < LENGTH_BYTES:
            return None
        (length,) = _LENGTH.unpack_from(buffer)
        if not 0 < length <= self.limit:
            raise self._length_error(length)
        end = LENGTH_BYTES + length
        if len(buffer) < end:
            return None
        if length < _SMALL_BYTES:
            body = bytes(buffer[LENGTH_BYTES:end])
        else:
            with memoryview(buffer) as view:
                body = bytes(view[LENGTH_BYTES:end])
        del buffer[:end]
        return body

    @property
    def partial(self) -> bool:
        """Whether an incomplete frame is buffered."""
        return bool(self._buffer)

    @property
    def progress(self) -> tuple[int, int]:
        """The bytes buffered, and the length of the next frame (0 if it is not known yet)."""
        known = len(self._buffer) >= LENGTH_BYTES
        return len(self._buffer), _LENGTH.unpack_from(self._buffer)[0] if known else 0

    def _length_error(self, length: int) -> ProtocolError:
        """Return the error for an invalid frame length, with a hint if the bytes are HTTP."""
        if length == 0:
            return ProtocolError("received a frame of 0 bytes; a frame must hold one message")
        start = length.to_bytes(LENGTH_BYTES, "big")
        if start == b"HTTP":
            return ProtocolError(
                "this is an HTTP port; connect to the node's client port (9000 by default)"
            )
        if start in {b"GET ", b"HEAD", b"POST", b"PUT ", b"PATC", b"DELE"}:
            return ProtocolError("send HTTP requests to the node's HTTP port (8080 by default)")
        return ProtocolError(
            f"received a frame of {length} bytes; at most {self.limit} are allowed"
        )
