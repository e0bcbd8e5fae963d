"""Loads the API on its first request, so that other nodes pay no startup time or memory for it."""

from collections.abc import Awaitable, Callable

from chronosdb.node.api.service import Service
from chronosdb.node.frontends.http.exchange import App, Disconnected, Exchange, preferred_wait_s
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.life_cycle import LifeCycle, Stage


class LazyApplication:
    """Serves the API and the dashboard. `service` returns the node's service once it has started."""

    def __init__(self, service: Callable[[], Service | None], env: Environment) -> None:
        self._service = service
        self._env = env
        self._app: App | None = None

    def __call__(self, exchange: Exchange) -> Awaitable[None]:
        """Serve one request, or raise HttpError."""
        if not self._env.life.takes_requests:
            return self._serve_after_start(exchange)
        if self._app is None:
            from chronosdb.node.frontends.http.application import Application  # noqa: PLC0415

            service = self._service()
            assert service is not None
            self._app = Application(service, self._env).serve
        return self._app(exchange)

    async def _serve_after_start(self, exchange: Exchange) -> None:
        life = self._env.life
        await wait_for_start(life, exchange)
        if not life.takes_requests:
            doing = "still starting" if life.stage is Stage.STARTING else "stopping"
            raise HttpError(503, "overloaded", f"the node is {doing}; try again")
        await self(exchange)


async def wait_for_start(life: LifeCycle, exchange: Exchange) -> None:
    """Hold a request for its node's start, unless it declines. Raise Disconnected if the client leaves.

    Raises:
        HttpError: the start is held up by other nodes.
    """
    if wait_s := preferred_wait_s(exchange.headers.get(b"prefer", b"")):
        await life.wait_for_start(wait_s)
    if exchange.is_abandoned:  # It may have sent the request to another node since.
        raise Disconnected
    if life.stage is Stage.STARTING and life.lacks_majority:
        problem = "the node is still starting, and cannot reach enough of its cluster's nodes"
        raise HttpError(503, "overloaded", f"{problem}; start them, or try another node")
