"""The HTTP client of one webhook: which connection a request uses."""

import logging
from collections import deque
from typing import Final

import trio

from chronosdb.node.configuration.origins import Origin
from chronosdb.node.frontends.webhooks.dialer import PROXY_LOGIN_REQUIRED, Dialer, proxy_refusal
from chronosdb.node.frontends.webhooks.link import Link, NoResponse, NotSent, Response
from chronosdb.node.frontends.webhooks.messages import encode_request
from chronosdb.node.frontends.webhooks.request import Headers

logger = logging.getLogger(__name__)

_IDLE_S: Final = 60.0
#: How long each call gets a new connection, after the endpoint has sent bytes outside a response.
#: On a reused one, such bytes could arrive late, and pass for the response to the next request.
_DISTRUST_S: Final = 3600.0
_REQUEST_TIMEOUT: Final = 408


class Connections:
    """Sends requests over reused connections. It follows no redirect."""

    def __init__(self, dialer: Dialer, name: str) -> None:
        self._dialer = dialer
        self._name = name
        #: Connections to `_origin`. The most recently used is last.
        self._idle = deque[Link]()
        self._origin: Origin | None = None
        self._distrust_until_s = -1.0
        #: All webhooks share the threads for lookups, so a stalled name server gets only one.
        self._resolving = trio.Lock()

    def forwards(self, origin: Origin) -> bool:
        """Tell whether a proxy reads the requests to an origin, and so may respond itself."""
        return self._dialer.forwards(origin)

    async def request(
        self,
        method: bytes,
        origin: Origin,
        path: str,
        headers: Headers,
        body: bytes,
        *,
        timeout_s: float,
    ) -> Response:
        """Send one request, or raise NoResponse."""
        deadline_s = trio.current_time() + timeout_s
        is_forwarded = self.forwards(origin)
        if is_forwarded:
            path = f"{origin}{path}"
            headers = [*headers, *self._dialer.proxy_headers]
        framing = (b"host", origin.authority.encode()), (b"content-length", b"%d" % len(body))
        request = encode_request(method, path.encode(), [*framing, *headers], body)
        response = await self._send(origin, request, deadline_s)
        if is_forwarded and response.status == PROXY_LOGIN_REQUIRED:
            raise NotSent(f"the proxy refused the request: {proxy_refusal(response.status)}")
        return response

    async def close_idle(self, idle_s: float = _IDLE_S) -> None:
        """Close the connections that have been unused for `idle_s`."""
        while self._idle and trio.current_time() - self._idle[0].idle_since_s >= idle_s:
            await self._idle.popleft().aclose()

    async def _send(self, origin: Origin, request: bytes, deadline_s: float) -> Response:
        if (link := await self._reuse(origin)) is not None:
            # The endpoint may be closing the connection just now, silently or with 408.
            try:
                response = await self._exchange(origin, link, request, deadline_s)
            except NoResponse as error:
                if str(error) == "malformed response":
                    self._distrust()
                if link.received or trio.current_time() >= deadline_s:
                    raise
            else:
                if response.status != _REQUEST_TIMEOUT:
                    return response
        link = await self._dialer.open(origin, deadline_s, self._resolving)
        return await self._exchange(origin, link, request, deadline_s)

    async def _reuse(self, origin: Origin) -> Link | None:
        """Return an idle connection on which nothing has arrived, and close those that cannot serve."""
        if origin != self._origin:
            stale, self._idle = self._idle, deque()
            self._origin = origin
            self._distrust_until_s = -1.0
            for link in stale:
                await link.aclose()
        await self.close_idle()
        while self._idle and origin == self._origin:
            link = self._idle.pop()
            has_input = link.has_input()
            if not has_input and trio.current_time() >= self._distrust_until_s:
                return link
            try:
                if has_input:
                    await link.find_surplus()
            finally:
                await link.aclose()
            if link.has_surplus:
                self._distrust()
        return None

    async def _exchange(
        self, origin: Origin, link: Link, request: bytes, deadline_s: float
    ) -> Response:
        try:
            return await link.exchange(request, deadline_s)
        finally:
            if link.has_surplus and origin == self._origin:
                self._distrust()
            link.idle_since_s = now_s = trio.current_time()
            if link.is_reusable and origin == self._origin and now_s >= self._distrust_until_s:
                self._idle.append(link)
            else:
                await link.aclose()

    def _distrust(self) -> None:
        if trio.current_time() >= self._distrust_until_s:
            logger.warning(
                "the endpoint of webhook %s sends bytes outside its responses, such as a body after"
                " 204, so each call gets a new connection",
                self._name,
            )
        self._distrust_until_s = trio.current_time() + _DISTRUST_S
