"""Sends bytes to an HTTP port, and reads the responses with h11."""

from contextlib import suppress
from typing import NamedTuple

import h11
import trio

from tests.process.http_protocol.cases import HOST, head


class Reply(NamedTuple):
    status: int
    headers: dict[bytes, bytes]
    body: bytes


class Conversation:
    def __init__(self, stream):
        self.stream = stream
        self._unread = b""

    async def replies(self, method="GET"):
        """Return the interim and final responses to one request, as far as they arrive."""
        http = h11.Connection(h11.CLIENT)
        http.send(h11.Request(method=method, target="/", headers=[("host", "a")]))
        if self._unread:
            http.receive_data(self._unread)
        found = []
        while not isinstance(event := http.next_event(), h11.EndOfMessage):
            if event is h11.NEED_DATA:
                if not (data := await self.stream.receive_some()) and not found:
                    return []
                http.receive_data(data)
            elif isinstance(event, h11.Data):
                found[-1] = found[-1]._replace(body=found[-1].body + event.data)
            else:
                found.append(Reply(event.status_code, dict(event.headers), b""))
        self._unread = http.trailing_data[0]
        return found

    async def outcome(self, data, statuses=(200,)):
        """Return the responses to what was sent, and whether a further request is served."""
        found = []
        for _ in filter((100).__ne__, statuses):
            found += await self.replies("HEAD" if data.startswith(b"HEAD") else "GET")
        with suppress(trio.BrokenResourceError):
            await self.stream.send_all(head(HOST, target=b"/health"))
            if further := await self.replies():
                assert further[0].body == b"OK"
                return found, True
        return found, False


async def connect(address):
    return await trio.open_tcp_stream("127.0.0.1", int(address.rpartition(":")[2]))


async def converse(address, data, statuses=(200,)):
    with trio.fail_after(30):
        async with await connect(address) as stream:
            await stream.send_all(data)
            return await Conversation(stream).outcome(data, statuses)
