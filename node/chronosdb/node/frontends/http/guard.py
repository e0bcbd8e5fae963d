"""The checks and response headers that protect the API and the dashboard."""

import re
from collections.abc import Callable
from ipaddress import ip_address
from typing import Final

from chronosdb.node.configuration.config import Config
from chronosdb.node.frontends.http.counts import RequestCounts
from chronosdb.node.frontends.http.exchange import App, Disconnected, Exchange
from chronosdb.node.frontends.http.pacing import HttpAdmission
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.runtime.scheduling.admission import Admission
from chronosdb.node.runtime.scheduling.forwarding_hold import ForwardingHold
from chronosdb.wire.text import quoted

#: The User-Agent of webhook requests.
WEBHOOK_AGENT: Final = "ChronosDB-Webhooks"
_AUTHORITY: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::[0-9]{1,5})?")
_HEADERS: Final = {
    b"content-security-policy": (
        b"default-src 'none'; style-src 'self'; connect-src 'self'; "
        # The hash is that of the script inside the dashboard's index.html.
        b"script-src 'self' 'sha256-u1RNBE2kxj622qiqDsB+sXVX7PWGGZDR7O8lBm1HMTo='; "
        b"img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        b"require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    b"x-content-type-options": b"nosniff",
    b"referrer-policy": b"same-origin",
    b"cross-origin-resource-policy": b"same-origin",
    b"cache-control": b"no-store",
}


def disabled_reason(config: Config) -> str | None:
    """Return why the HTTP port serves only health and metrics, or None if it serves the API."""
    if config.http_api == "off":
        return "the setting http_api is off"
    exposed = config.http is not None and not config.http.is_loopback
    if exposed and config.http_api == "auto" and not config.admin_token_file:
        return (
            "other machines can reach this port and there is no authentication; set"
            " admin_token_file, or http_api=on to let anyone read and change events"
        )
    return None


class Guard:
    """Refuses requests from other sites or to a disabled API, paces the rest, and answers errors."""

    def __init__(
        self,
        app: App,
        config: Config,
        is_certified: Callable[[str], bool],
        counts: RequestCounts,
        admission: Admission,
        *,
        hold: ForwardingHold | None = None,
    ) -> None:
        """A process that forwards nothing to other nodes needs no `hold`."""
        self.pacing = HttpAdmission(admission, hold or ForwardingHold(admission), counts, _HEADERS)
        self._counts = counts
        self._is_certified = is_certified
        self._app = app
        self._disabled = disabled_reason(config)
        self._loopback = config.http is None or config.http.is_loopback
        own = (a.host.lower() for a in (config.http, config.listen, config.advertise) if a)
        self._hosts = {"localhost", *own, *config.http_hosts}

    async def __call__(self, exchange: Exchange) -> None:
        """Check and serve one request."""
        exchange.default_headers = _HEADERS
        try:
            self._check(exchange)
            if not (exchange.is_admitted or self.pacing.has_room()):
                await self.pacing.wait(exchange)
            await self._app(exchange)
        except HttpError as error:
            await error.respond(exchange)
        except Disconnected:
            if exchange.status or not exchange.has_stalled:
                raise
            detail = "the node is stopping, and the request body has stalled; try again"
            await HttpError(503, "overloaded", detail).respond(exchange)
        finally:
            self._counts.add(exchange)

    def _check(self, exchange: Exchange) -> None:
        headers = exchange.headers
        if self._disabled is not None:
            raise HttpError(
                404,
                "api_disabled",
                f"try /health, /ready or /metrics. The API and dashboard are off: {self._disabled}",
            )
        # Publishers choose a webhook's body, so a webhook must not reach this API. The check uses
        # the header, because a node does not know every address that leads to this port.
        if headers.get(b"user-agent") == WEBHOOK_AGENT.encode():
            raise HttpError(403, "foreign_origin", "a webhook may not call the API of a node")
        host = exchange.header(b"host").lower()
        if not self._is_own(host):
            raise HttpError(
                421,
                "foreign_host",
                f"the Host header {quoted(host)} does not name this node; if it should, add the"
                " name to the setting http_hosts",
            )
        if not headers.get(b"origin") or exchange.path.startswith("/static/"):
            # Static files hold no data. Browsers send an Origin for scripts, without which the page
            # could not show the refusal below.
            return
        origin = exchange.header(b"origin").lower()
        # A proxy may have terminated TLS, so an https origin also matches a plaintext request.
        if origin not in {f"{exchange.remote.scheme}://{host}", f"https://{host}"}:
            raise HttpError(
                403,
                "foreign_origin",
                f"a page from {quoted(origin)} may not call {quoted(host)}; a reverse proxy must"
                " pass the Host header on unchanged (nginx: proxy_set_header Host $http_host)",
            )

    def _is_own(self, authority: str) -> bool:
        if (match := _AUTHORITY.fullmatch(authority)) is None:
            return False
        host = (match[1] or match[2]).removesuffix(".")
        if host in self._hosts or self._is_certified(host):
            return True
        try:  # DNS rebinding needs a name, so any address that can lead to this port is safe.
            return ip_address(host).is_loopback or not self._loopback
        except ValueError:
            return False
