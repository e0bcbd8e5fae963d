"""The endpoint of a webhook."""

import asyncio
import re
from collections.abc import Callable
from typing import Final

ALLOW_LOOPBACK: Final = (
    "--webhook-allow",
    "http://127.0.0.1:*",
    "--webhook-allow-net",
    "127.0.0.1",
)
_HEADERS: Final = re.compile(
    rb"content-length: (\d+).*webhook-id: (\S+).*schedule-ts: (\d+)", re.DOTALL
)


class Receiver(asyncio.Protocol):
    """Responds 204 at once. It reads just enough of a request to leave the CPU to the node."""

    def __init__(self, arrived: Callable[[bytes, int], None]) -> None:
        self._arrived = arrived
        self._data = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._data += data
        head, complete, body = self._data.partition(b"\r\n\r\n")
        if complete and (found := _HEADERS.search(head)) and len(body) == int(found[1]):
            self._data = b""
            self._arrived(found[2], int(found[3]))
            self._transport.write(b"HTTP/1.1 204 No Content\r\n\r\n")
