"""A model of the endpoints that webhooks meet: a server, a gateway in front of it, and a fault."""

import itertools
from contextlib import nullcontext, suppress
from typing import NamedTuple

import h11
import trio

from tests.support.webhooks import read_request

TOKEN = "Bearer letmein"
#: The webhook's timeout.
TIMEOUT_S = 5
_GATEWAY_TIMEOUT_S = 3
_BAD_EVENT_S = 20
_HEAD_BYTES_MAX = 8192
_HANG_UP = None


class Kind(NamedTuple):
    """One combination. `DIMENSIONS` has the values of each field."""

    #: How many requests the server handles at a time.
    server: str
    #: What the server does with a request's head over 8 KiB.
    large_head: str
    #: What keeps other requests from running the job.
    guard: str
    #: What the gateway does with methods other than POST.
    gateway: str
    #: Who gives up first on a slow request.
    timeout: str
    fault: str
    #: Whether good events keep arriving.
    traffic: str

    def __str__(self):
        return "-".join(self)


DIMENSIONS = Kind(
    server=("one", "many"),
    large_head=("takes", "431", "400", "hangs_up"),
    guard=("method", "token", "signature", "nothing"),
    gateway=("none", "passes", "403", "405", "drops", "ignores", "answers"),
    timeout=("node", "gateway"),
    fault=(
        "outage_hangs",
        "outage_closed",
        "event_hangs",
        "event_crashes",
        "event_500",
        "tenant_hangs",
        "tenant_crashes",
    ),
    traffic=("quiet", "busy"),
)


def all_kinds():
    """Return every possible combination."""
    kinds = itertools.starmap(Kind, itertools.product(*DIMENSIONS))
    return [kind for kind in kinds if (kind.gateway, kind.timeout) != ("none", "gateway")]


class Site:
    """An endpoint of some kind. Events are bad if their id starts with "bad"."""

    def __init__(self, kind, nursery):
        self.kind = kind
        #: The id of each event whose job has run to its end, or None for another request.
        self.finished = []
        #: The id of each event that was posted.
        self.posted = []
        self._nursery = nursery
        self._turn = trio.Lock() if kind.server == "one" else nullcontext()
        self._is_back = None

    async def be_away(self, seconds):
        """Stop the server for a while."""
        self._is_back = trio.Event()
        await trio.sleep(seconds)
        self._is_back.set()
        self._is_back = None

    async def serve(self, stream):
        """Serve one connection from a node."""
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError, h11.ProtocolError):
            while request := await read_request(stream):
                head, _ = request
                headers = {name.decode(): value.decode() for name, value in head.headers}
                if "chronos-message-id" in headers:
                    self.posted.append(headers["chronos-message-id"])
                answer = await self._gateway(head.method.decode(), headers)
                if answer is _HANG_UP:
                    break
                await stream.send_all(f"HTTP/1.1 {answer}\r\ncontent-length: 0\r\n\r\n".encode())
        await trio.aclose_forcefully(stream)

    async def _gateway(self, method, headers):
        gateway = self.kind.gateway
        if gateway == "none":
            return await self._server(method, headers)
        if method == "POST" or gateway == "passes":
            answer = await self._forward(method, headers)
        elif gateway == "drops":
            return _HANG_UP
        elif gateway == "ignores":
            await trio.sleep(2 * TIMEOUT_S)
            return _HANG_UP
        else:
            answer = "204 X" if gateway == "answers" else f"{gateway} X"
        return f"{answer}\r\nserver: nginx"

    async def _forward(self, method, headers):
        """Pass a request on. The server goes on with it after the gateway has given up."""
        answers, answered = trio.open_memory_channel(1)

        async def ask():
            answers.send_nowait(await self._server(method, headers))

        self._nursery.start_soon(ask)
        with trio.move_on_after(_GATEWAY_TIMEOUT_S if self.kind.timeout == "gateway" else 3600):
            return await answered.receive() or "502 X"
        return "504 X"

    async def _server(self, method, headers):
        if self._is_back is not None:
            if self.kind.fault == "outage_hangs":
                await self._is_back.wait()
            return _HANG_UP
        async with self._turn:
            is_large = sum(map(len, headers.values())) > _HEAD_BYTES_MAX
            if is_large and self.kind.large_head == "hangs_up":
                return _HANG_UP
            if is_large and self.kind.large_head != "takes":
                return f"{self.kind.large_head} X"
            return self._refusal(method, headers) or await self._job(headers)

    def _refusal(self, method, headers):
        match self.kind.guard:
            case "method" if method != "POST":
                return "405 X\r\nallow: POST"
            case "token" if headers.get("authorization") != TOKEN:
                return "401 X"
            case "signature" if "webhook-signature" not in headers:
                return "400 X"
        return None

    async def _job(self, headers):
        name = headers.get("chronos-message-id")
        await trio.sleep(0.05)
        if name is None or not name.startswith("bad"):
            self.finished.append(name)
            return "204 X"
        if self.kind.fault.endswith("crashes"):
            return _HANG_UP
        if self.kind.fault.endswith("hangs"):
            await trio.sleep(_BAD_EVENT_S)
        return "500 X"
