"""A bandwidth-limited transport."""

import anyio
from anyio.abc import ByteStream

from chronosdb.client import StreamFactory

_PIECE_BYTES = 16 * 1024


def slow_line(dial: StreamFactory, bytes_a_second: float) -> StreamFactory:
    """Wrap `dial` so that the client's sends are throttled."""

    async def dial_slowly(host: str, port: int) -> ByteStream:
        stream = await dial(host, port)
        send = stream.send

        async def send_slowly(item: bytes) -> None:
            for start in range(0, len(item), _PIECE_BYTES):
                piece = item[start : start + _PIECE_BYTES]
                await anyio.sleep(len(piece) / bytes_a_second)
                await send(piece)

        stream.send = send_slowly  # type: ignore[method-assign]
        return stream

    return dial_slowly


def slow_downlink(dial: StreamFactory, bytes_a_second: float) -> StreamFactory:
    """Wrap `dial` so that the client's reads are throttled."""

    async def dial_slowly(host: str, port: int) -> ByteStream:
        stream = await dial(host, port)
        receive = stream.receive

        async def receive_slowly(max_bytes: int = _PIECE_BYTES) -> bytes:
            piece = await receive(min(max_bytes, _PIECE_BYTES))
            await anyio.sleep(len(piece) / bytes_a_second)
            return piece

        stream.receive = receive_slowly  # type: ignore[method-assign]
        return stream

    return dial_slowly
