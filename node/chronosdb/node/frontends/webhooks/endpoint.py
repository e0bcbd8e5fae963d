"""The requests of one call: its POST, and the checks that explain an ambiguous result.

A *check* is an OPTIONS request without an event or credentials. No endpoint has to answer it.
"""

from typing import Final

from chronosdb.node.api.webhooks.targets import Target
from chronosdb.node.frontends.webhooks import statuses
from chronosdb.node.frontends.webhooks.attempt_rules import Finding
from chronosdb.node.frontends.webhooks.connections import Connections
from chronosdb.node.frontends.webhooks.link import NoResponse, NotSent, Response
from chronosdb.node.frontends.webhooks.request import Headers, check_headers, head_bytes, shortened
from chronosdb.node.frontends.webhooks.statuses import Result, status_of

_CHECK_S_MAX: Final = 10.0
#: tinyproxy's status for an endpoint that it cannot reach.
_FROM_PROXY: Final = 500
_HEAD_TOO_LARGE: Final = 431
#: What nginx, Tomcat and others say instead, and also of other faults.
_BAD_REQUEST: Final = frozenset({400, 413, 494})
#: Some servers just hang up, which a gateway reports as 502.
_HUNG_UP: Final = frozenset({None, statuses.BAD_GATEWAY})


class Endpoint:
    """A webhook's endpoint, with the settings that it had when a call began."""

    def __init__(self, connections: Connections, target: Target, *, may_check: bool) -> None:
        self._connections = connections
        self._target = target
        self._may_check = may_check
        #: Whether `post` had to leave out some of the event's headers.
        self.has_refused_size = False

    async def post(self, headers: Headers, body: bytes, *, is_retry: bool) -> Result:
        """Send an event, and again with fewer headers if their size is refused."""
        timeout_s = self._target.timeout_ms / 1000
        result = await self._request(b"POST", headers, body, timeout_s)
        if isinstance(result, Response) and result.status < 400:
            return result
        if isinstance(result, NotSent) or statuses.is_timeout(result):
            return result
        fewer = shortened(headers, self._target.path)
        if fewer is None or not await self._refuses_size(headers, result, is_retry=is_retry):
            return result
        self.has_refused_size = True
        return await self._request(b"POST", fewer, body, timeout_s)

    async def check(self, failure: Result) -> Finding:
        """Find out whether the endpoint is there, after a call that ended with `failure`."""
        if not self._may_check:
            return Finding.UNCLEAR
        result = await self._check()
        if self.may_be_outage(status_of(result)):
            return Finding.AWAY
        return statuses.finding(result, failure)

    def may_be_outage(self, status: int | None) -> bool:
        """Tell whether a status can be the proxy's, for an endpoint that it cannot reach."""
        is_forwarded = self._connections.forwards(self._target.origin)
        return is_forwarded and status == _FROM_PROXY

    async def _refuses_size(self, headers: Headers, failure: Result, *, is_retry: bool) -> bool:
        """Tell whether the size of the headers is the likely cause of a failure."""
        status = status_of(failure)
        if status == _HEAD_TOO_LARGE:
            return True
        # Where checks tell nothing, an event without some headers is better than a dead letter.
        is_plausible = status in _BAD_REQUEST or (status in _HUNG_UP and is_retry)
        if not self._may_check:
            return is_plausible
        if status not in _BAD_REQUEST and status_of(await self._check()) == status:
            return is_plausible and status is None  # A gateway may hang up on all checks.
        padded = await self._check(head_bytes(headers))
        if status_of(padded) == status:
            return True
        return is_plausible and statuses.finding(padded, failure) is not Finding.ALIVE

    async def _check(self, size: int = 0) -> Result:
        """Send a check whose headers are padded to `size`."""
        timeout_s = min(self._target.timeout_ms / 1000, _CHECK_S_MAX)
        return await self._request(b"OPTIONS", check_headers(size), b"", timeout_s)

    async def _request(
        self, method: bytes, headers: Headers, body: bytes, timeout_s: float
    ) -> Result:
        target = self._target
        try:
            return await self._connections.request(
                method, target.origin, target.path, headers, body, timeout_s=timeout_s
            )
        except NoResponse as error:
            return error.with_traceback(None)
