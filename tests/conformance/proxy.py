"""A TCP proxy that disturbs one message, or all traffic. It also counts requests."""

from contextlib import suppress
from functools import partial

import trio

from chronosdb.wire.frames import FrameDecoder

#: What can happen to a message. A lost one takes its connection with it, after a silence.
FAULTS = ("refused", "lost", "delayed")


class RequestCounter:
    """Finds the requests in what a client sends on one connection, in either protocol."""

    def __init__(self):
        self._is_http = None
        self._frames = FrameDecoder(2**32)

    def count(self, data):
        if self._is_http is None:
            self._is_http = data[:1].isalpha()
        if self._is_http:
            return data.count(b" HTTP/1.1\r\n")
        self._frames.feed(data)
        return len(list(iter(self._frames.next_frame, None)))


class Proxy:
    def __init__(self, nursery):
        self._nursery = nursery
        #: The messages so far, in both directions, and the fault for some of their numbers.
        self.count = 0
        self.faults = {}
        #: "down" refuses all messages, and "silent" swallows them.
        self.state = "up"
        #: The clients' HTTP requests and native frames so far.
        self.requests = 0
        #: The most connections that were open at once, and those that are open now.
        self.most_connections = 0
        self.connections = 0

    async def to(self, address):
        """Return another address for `address`."""
        serve = partial(trio.serve_tcp, partial(self._serve, address), 0, host="127.0.0.1")
        [listener] = await self._nursery.start(serve)
        return f"127.0.0.1:{listener.socket.getsockname()[1]}"

    async def _serve(self, address, near):
        host, port = address.split(":")
        self.connections += 1
        self.most_connections = max(self.most_connections, self.connections)
        with suppress(OSError):
            async with (
                await trio.open_tcp_stream(host, int(port)) as far,
                trio.open_nursery() as both,
            ):
                both.start_soon(self._copy, near, far, both.cancel_scope, RequestCounter())
                both.start_soon(self._copy, far, near, both.cancel_scope)
        self.connections -= 1

    async def _copy(self, source, target, connection, counter=None):
        with suppress(trio.BrokenResourceError):
            async for data in source:
                self.count += 1
                self.requests += counter.count(data) if counter else 0
                fault = self.faults.pop(self.count, None)
                if fault in {"lost", "delayed"}:
                    await trio.sleep(0.3)
                if fault in {"lost", "refused"} or self.state == "down":
                    break
                if self.state == "up":
                    await target.send_all(data)
        connection.cancel()
