"""The requests of one call: its POST, and the checks that explain an ambiguous result.

A *check* is an OPTIONS request without an event. What fails for it too is not the event's fault.
"""

from __future__ import annotations

from typing import Final

from chronosdb.node.api.webhooks.targets import Target
from chronosdb.node.frontends.webhooks.blame import UNAVAILABLE
from chronosdb.node.frontends.webhooks.connections import Connections
from chronosdb.node.frontends.webhooks.link import NoResponse, NotSent, Response, TimedOut
from chronosdb.node.frontends.webhooks.request import Headers, check_headers, head_bytes, shortened

_CHECK_S_MAX: Final = 10.0
#: tinyproxy's status for an endpoint that it cannot reach.
_FROM_PROXY: Final = 500
_HEAD_TOO_LARGE: Final = 431
#: What nginx, Tomcat and others say instead, and also of other faults.
_BAD_REQUEST: Final = frozenset({400, 413, 494})


class Endpoint:
    """A webhook's endpoint, with the settings that it had when a call began."""

    def __init__(self, connections: Connections, target: Target) -> None:
        self._connections = connections
        self._target = target
        #: Whether `post` had to leave out some of the event's headers.
        self.has_refused_size = False

    async def post(self, headers: Headers, body: bytes) -> Response:
        """Send an event, and again with fewer headers if their size is refused. Raises NoResponse."""
        try:
            response = await self._post(headers, body)
        except (NotSent, TimedOut):
            raise
        except NoResponse:  # Some servers just hang up.
            if (fewer := await self._shortened(headers, None)) is None:
                raise
        else:
            if response.status < 400:
                return response
            if (fewer := await self._shortened(headers, response.status)) is None:
                return response
        self.has_refused_size = True
        return await self._post(fewer, body)

    async def answers(self) -> bool:
        """Tell whether the endpoint itself responds to a check, with whatever status."""
        status = await self._check()
        return not (status is None or status in UNAVAILABLE or self.may_be_outage(status))

    def may_be_outage(self, status: int) -> bool:
        """Tell whether a status can be the proxy's, for an endpoint that it cannot reach."""
        is_forwarded = self._connections.forwards(self._target.origin)
        return is_forwarded and status == _FROM_PROXY

    async def _shortened(self, headers: Headers, status: int | None) -> Headers | None:
        """Return fewer headers if their size has caused a failure."""
        fewer = shortened(headers, self._target.path)
        if fewer is None or status == _HEAD_TOO_LARGE:
            return fewer
        if status not in _BAD_REQUEST and await self._check() == status:
            return None
        return fewer if await self._check(head_bytes(headers)) == status else None

    async def _post(self, headers: Headers, body: bytes) -> Response:
        target = self._target
        return await self._connections.request(
            b"POST", target.origin, target.path, headers, body, timeout_s=target.timeout_ms / 1000
        )

    async def _check(self, size: int = 0) -> int | None:
        """Return the status of a check whose headers are padded to `size`; None if none comes."""
        target = self._target
        headers = check_headers(target, size)
        timeout_s = min(target.timeout_ms / 1000, _CHECK_S_MAX)
        try:
            response = await self._connections.request(
                b"OPTIONS", target.origin, target.path, headers, b"", timeout_s=timeout_s
            )
        except NoResponse:
            return None
        return response.status
