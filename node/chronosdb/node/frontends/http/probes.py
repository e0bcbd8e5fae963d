"""The routes `/health` (liveness), `/ready` (readiness), `/in-sync` and `/metrics`."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Final, TypeAlias, override
from urllib.parse import unquote

from chronosdb.node.api.access import Action, Credentials, Kind, Permission, Resource
from chronosdb.node.api.service import Service
from chronosdb.node.frontends.http.exchange import App, Exchange
from chronosdb.node.monitoring.prometheus import CONTENT_TYPE, PrometheusExporter
from chronosdb.node.runtime.life_cycle import LifeCycle
from chronosdb.wire.errors import AuthError, Overloaded

TEXT: Final = "text/plain; charset=utf-8"
_PATHS: Final = frozenset({"/health", "/ready", "/in-sync", "/metrics"})

#: Status, content type, body.
Response: TypeAlias = tuple[int, str, bytes]


class Endpoints(ABC):
    """The application of an HTTP port. It answers probes, and leaves other paths to its `site`."""

    unknown: Final[Response] = (404, TEXT, b"try /health, /ready or /metrics")
    #: The API and the dashboard, which serve all other paths.
    site: App | None = None

    def __init__(self, life: LifeCycle | None = None) -> None:
        self.life = life or LifeCycle()

    def not_ready(self) -> Response:
        """Return the response of a process that is starting or stopping."""
        return 503, TEXT, b"STOPPING" if self.life.is_stopping else b"STARTING"

    @abstractmethod
    async def respond(self, path: str, credentials: Credentials) -> Response:
        """Return the HTTP response for the URL `path`, or a 404 response if it does not exist."""

    def __call__(self, exchange: Exchange) -> Awaitable[None]:
        """Serve one request."""
        path = unquote(exchange.path)
        if path in _PATHS or self.site is None:
            return self._serve(path, exchange)
        return self.site(exchange)

    def serve_probe(self, exchange: Exchange) -> Awaitable[None]:
        """Serve one request to the port `http_probes`, which has no `site`."""
        return self._serve(unquote(exchange.path), exchange)

    async def _serve(self, path: str, exchange: Exchange) -> None:
        exchange.is_probe = True
        status, content_type, body = await self.respond(path, exchange.credentials())
        if path == "/ready" and status == 200:
            self.life.reachability.note_probe(exchange.remote.address)
        headers = {b"content-type": content_type.encode()}
        if status == 401:
            headers[b"www-authenticate"] = b"Bearer"
        await exchange.respond(status, headers, body)


class NodeEndpoints(Endpoints):
    """A node's HTTP health and metrics endpoints. The node updates the state that they report."""

    def __init__(self, life: LifeCycle | None = None) -> None:
        super().__init__(life)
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
            case "/in-sync" if self.life.is_ready and not self.in_sync():
                return 503, TEXT, b"CATCHING UP"
            case "/ready" | "/in-sync" if self.life.is_ready:
                fault = self.disk_fault() or ("" if self.has_lease() else "NO LEASE")
                return (503, TEXT, fault.encode()) if fault else (200, TEXT, b"READY")
            case "/metrics" if self.metrics is not None and self.service is not None:
                return await _scrape(self.metrics, self.service, credentials)
            case "/ready" | "/in-sync" | "/metrics":
                return self.not_ready()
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
