"""Opens the connections of webhooks: to checked addresses only, or through the node's proxy."""

import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from chronosdb.common.tls import TlsSession
from chronosdb.node.api.webhooks.destinations import Destinations
from chronosdb.node.configuration.origins import Origin
from chronosdb.node.frontends.webhooks.link import BROKEN, Link, NoResponse, NotSent
from chronosdb.node.frontends.webhooks.request import Headers
from chronosdb.node.runtime.environment import Network, open_first
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.node.tls.streams import TlsStream
from chronosdb.wire.errors import InvalidArgument, TlsError

_CONNECT_S: Final = 10.0
PROXY_LOGIN_REQUIRED: Final = 407
#: What OpenSSL's reasons mean for an endpoint.
_TLS_HINTS: Final = {
    "wrong version number": "the port may serve http, not https",
    "record layer failure": "the port may serve http, not https",
    "protocol version": "the endpoint must offer TLS 1.2 or later",
    "unsupported protocol": "the endpoint must offer TLS 1.2 or later",
}


@dataclass(frozen=True, slots=True)
class Dialer:
    """Opens the connections of all webhooks."""

    network: Network
    destinations: Destinations
    #: None if no https origin is allowed.
    tls: ssl.SSLContext | None
    #: The headers that log in at the proxy, if it needs any.
    proxy_headers: Headers = field(default_factory=list, repr=False)
    #: Whether endpoints may be sent requests without an event; see `endpoint`.
    may_check: bool = True

    def forwards(self, origin: Origin) -> bool:
        """Tell whether requests are addressed to the proxy. Most proxies tunnel only https."""
        return self.destinations.proxy is not None and origin.scheme == "http"

    async def open(self, origin: Origin, deadline_s: float, resolving: trio.Lock) -> Link:
        """Connect and verify the certificate, or raise NotSent. Lookups take `resolving`."""
        steps = [f"cannot resolve {(self.destinations.proxy or origin).host}"]
        try:
            with trio.fail_at(deadline_s) as limit:
                async with resolving:
                    addresses = await self.destinations.addresses(origin)
                limit.deadline = min(deadline_s, trio.current_time() + _CONNECT_S)
                return await self._open(origin, addresses, steps.append)
        except InvalidArgument as error:
            raise NotSent(error.message) from None
        except TlsError as error:
            hints = [hint for reason, hint in _TLS_HINTS.items() if reason in error.message]
            raise NotSent("; ".join([error.message, *hints])) from None
        except trio.TooSlowError:
            raise NotSent(f"{steps[-1]}: timeout") from None
        except NoResponse as error:
            raise NotSent(f"{steps[-1]}: {error}") from None
        except (OSError, ValueError, *BROKEN) as error:  # ValueError: TLS refuses the host name.
            raise NotSent(f"{steps[-1]}: {_cause(error)}") from None

    async def _open(
        self, origin: Origin, addresses: list[str], begin: Callable[[str], None]
    ) -> Link:
        """Connect, and tell `begin` what a failure of each step is called."""
        proxy = self.destinations.proxy
        begin(f"cannot connect to {f'the proxy {proxy}' if proxy else origin}")
        transport = await open_first(self.network.open_stream, addresses, (proxy or origin).port)
        try:
            if isinstance(transport, Stream) and transport.uses_reserved_descriptor():
                raise NotSent("the node has too many open files; raise its limit")  # noqa: TRY301
            if origin.scheme == "http":
                return Link(transport)
            if proxy is not None:
                begin(f"the proxy {proxy} did not connect to {origin}")
                await self._tunnel(Link(transport), origin)
            assert self.tls is not None
            begin(f"the TLS handshake with {origin} failed")
            session = TlsSession(self.tls, origin.host, origin.host, ca_flag="--webhook-ca")
            stream = TlsStream(transport, session)
            await stream.handshake()
        except BaseException:
            await trio.aclose_forcefully(transport)
            raise
        return Link(stream)

    async def _tunnel(self, link: Link, origin: Origin) -> None:
        status = await link.tunnel(origin.host_and_port.encode(), self.proxy_headers)
        if not 200 <= status < 300:
            raise NotSent(proxy_refusal(status))


def proxy_refusal(status: int) -> str:
    """Describe a proxy's status."""
    remedy = "; check --webhook-proxy-auth-file" if status == PROXY_LOGIN_REQUIRED else ""
    return f"HTTP {status}{remedy}"


def _cause(error: BaseException) -> str:
    """Return the system's reason for a failure, which trio wraps in a summary of its attempts."""
    while inner := error.exceptions[0] if isinstance(error, ExceptionGroup) else error.__cause__:
        error = inner
    return str(getattr(error, "strerror", None) or error).rpartition(": ")[2]
