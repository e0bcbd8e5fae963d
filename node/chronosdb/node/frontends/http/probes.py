"""The routes `/health` (liveness), `/ready` (readiness), `/in-sync` and `/metrics`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import closing
from typing import Final, TypeAlias

from typing_extensions import override

from chronosdb.node.api.access import Action, Credentials, Kind, Permission, Resource
from chronosdb.node.api.service import Service
from chronosdb.node.frontends.http.asgi import App, Receive, Scope, Send, run_draining
from chronosdb.node.frontends.http.credentials import credentials_of
from chronosdb.node.monitoring.prometheus import CONTENT_TYPE, PrometheusExporter
from chronosdb.wire.errors import AuthError, Overloaded

TEXT: Final = "text/plain; charset=utf-8"

#: Status, content type, body.
Response: TypeAlias = tuple[int, str, bytes]


class Endpoints(ABC):
    """A minimal ASGI application that selects a response by path."""

    unknown: Final[Response] = (404, TEXT, b"try /health, /ready or /metrics")
    #: The API and the dashboard, which serve the paths that `respond` does not know.
    site: App | None = None

    @abstractmethod
    async def respond(self, path: str, credentials: Credentials) -> Response:
        """Return the HTTP response for the URL `path`, or a 404 response if it does not exist."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an HTTP request or the ASGI lifespan protocol."""
        if scope["type"] == "lifespan":
            await _lifespan(receive, send)
        elif scope["type"] == "http":
            await run_draining(self._respond, scope, receive, send)
        else:
            await send({"type": "websocket.close"})  # Refuses the handshake with status 403.

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> None:
        response = await self.respond(scope["path"], credentials_of(scope))
        if response is self.unknown and self.site is not None:
            await self.site(scope, receive, send)
            return
        status, content_type, text = response
        body = b"" if scope["method"] == "HEAD" else text
        headers = [(b"content-type", content_type.encode())]
        if status == 401:
            headers.append((b"www-authenticate", b"Bearer"))
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})


class NodeEndpoints(Endpoints):
    """A node's HTTP health and metrics endpoints. The node updates the state that they report."""

    def __init__(self) -> None:
        self.ready = False
        #: Whether the node may currently lead partitions.
        self.has_lease: Callable[[], bool] = lambda: True
        #: Names what is wrong with the node's disk; empty if nothing is.
        self.disk_fault: Callable[[], str] = lambda: ""
        #: Whether every replica on this node is in sync with its leader.
        self.in_sync: Callable[[], bool] = lambda: True
        #: None while the node is starting.
        self.metrics: PrometheusExporter | None = None
        self.service: Service | None = None

    @override
    async def respond(self, path: str, credentials: Credentials) -> Response:
        match path:
            case "/health":
                return 200, TEXT, b"OK"
            case "/in-sync" if self.ready and not self.in_sync():
                return 503, TEXT, b"CATCHING UP"
            case "/ready" | "/in-sync" if self.ready:
                fault = self.disk_fault() or ("" if self.has_lease() else "NO LEASE")
                return (503, TEXT, fault.encode()) if fault else (200, TEXT, b"READY")
            case "/metrics" if self.metrics is not None and self.service is not None:
                return await _scrape(self.metrics, self.service, credentials)
            case "/ready" | "/in-sync" | "/metrics":
                return 503, TEXT, b"STARTING"
            case _:
                return self.unknown


async def _scrape(
    metrics: PrometheusExporter, service: Service, credentials: Credentials
) -> Response:
    """Render the node's metrics, without the topics that the client may not describe."""
    try:
        session = await service.login(credentials)
    except AuthError as error:
        return 401, TEXT, f"{error}\nSend the header `Authorization: Bearer TOKEN`.\n".encode()
    except Overloaded as error:
        return 429, TEXT, error.message.encode()

    def is_visible(topic: str, group: str = "") -> bool:
        resource = Resource(Kind.GROUP if group else Kind.TOPIC, topic, group)
        describe = Permission(Action.DESCRIBE, resource)
        return session.policy.allows(session.principal, describe)

    with closing(session):
        return 200, CONTENT_TYPE, await metrics.scrape(is_visible)


async def _lifespan(receive: Receive, send: Send) -> None:
    """Acknowledge ASGI lifespan events; there is nothing to start or stop."""
    while True:
        event = (await receive())["type"]
        await send({"type": f"{event}.complete"})
        if event == "lifespan.shutdown":
            return
