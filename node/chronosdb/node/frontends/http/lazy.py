"""Loads the API on its first request, so that other nodes pay no startup time or memory for it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from chronosdb.node.api.service import Service
from chronosdb.node.frontends.http.exchange import App, Exchange
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.runtime.environment import Environment


class LazyApplication:
    """Serves the API and the dashboard whenever `service` returns the node's service."""

    def __init__(self, service: Callable[[], Service | None], env: Environment) -> None:
        self._service = service
        self._env = env
        self._app: App | None = None

    def __call__(self, exchange: Exchange) -> Awaitable[None]:
        """Serve one request, or raise HttpError."""
        if (service := self._service()) is None:
            raise HttpError(503, "overloaded", "the node is starting; try again")
        if self._app is None:
            from chronosdb.node.frontends.http.application import Application  # noqa: PLC0415

            self._app = Application(service, self._env).serve
        return self._app(exchange)
