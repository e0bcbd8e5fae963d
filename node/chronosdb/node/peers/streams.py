"""Stream helpers shared by both sides of a peer handshake."""

from collections.abc import Callable

import trio

from chronosdb.node.peers.frames import FrameReader
from chronosdb.node.peers.handshake import NONCE_BYTES

#: The read size for handshake frames and pings.
_READ_BYTES = 4096


async def read_frame(stream: trio.abc.ReceiveStream, reader: FrameReader) -> bytes:
    """Read the next frame from a stream.

    Raises:
        BadFrame: the frame exceeds the size limit.
        trio.BrokenResourceError: the stream ended.
    """
    while (frame := reader.next_frame()) is None:
        data = await stream.receive_some(_READ_BYTES)
        if not data:
            raise trio.BrokenResourceError("the peer closed the connection")
        reader.receive(data)
    return frame


def nonce(random_bytes: Callable[[int], bytes]) -> bytes:
    """Generate a nonce for one handshake."""
    return random_bytes(NONCE_BYTES)
