"""A TCP proxy that disturbs one message, or all traffic. It works for any protocol."""

from contextlib import suppress
from functools import partial

import trio

#: What can happen to a message. A lost one takes its connection with it, after a silence.
FAULTS = ("refused", "lost", "delayed")


class Proxy:
    def __init__(self, nursery):
        self._nursery = nursery
        #: The messages so far, in both directions, and the fault for some of their numbers.
        self.count = 0
        self.faults = {}
        #: "down" refuses all messages, and "silent" swallows them.
        self.state = "up"

    async def to(self, address):
        """Return another address for `address`."""
        serve = partial(trio.serve_tcp, partial(self._serve, address), 0, host="127.0.0.1")
        [listener] = await self._nursery.start(serve)
        return f"127.0.0.1:{listener.socket.getsockname()[1]}"

    async def _serve(self, address, near):
        host, port = address.split(":")
        with suppress(OSError):
            async with (
                await trio.open_tcp_stream(host, int(port)) as far,
                trio.open_nursery() as both,
            ):
                both.start_soon(self._copy, near, far, both.cancel_scope)
                both.start_soon(self._copy, far, near, both.cancel_scope)

    async def _copy(self, source, target, connection):
        with suppress(trio.BrokenResourceError):
            async for data in source:
                self.count += 1
                fault = self.faults.pop(self.count, None)
                if fault in {"lost", "delayed"}:
                    await trio.sleep(0.3)
                if fault in {"lost", "refused"} or self.state == "down":
                    break
                if self.state == "up":
                    await target.send_all(data)
        connection.cancel()
