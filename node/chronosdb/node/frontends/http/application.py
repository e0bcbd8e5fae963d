"""The Starlette router of the API and the dashboard. A node imports it on first use."""

from __future__ import annotations

from functools import cache, partial

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route, Router

from chronosdb.node.api.service import Service
from chronosdb.node.frontends.http import dashboard, openapi
from chronosdb.node.frontends.http.asgi import Receive, Scope, Send
from chronosdb.node.frontends.http.endpoint import PREFIX, Endpoint
from chronosdb.node.frontends.http.plain_openapi import make_plain
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.frontends.http.requests import Requests
from chronosdb.node.frontends.http.routes import ENDPOINTS
from chronosdb.node.runtime.environment import Environment


class Application:
    """An ASGI application that raises HttpError for a failed request."""

    def __init__(self, service: Service, env: Environment) -> None:
        self._requests = Requests(service, env)
        by_path: dict[str, dict[str, Endpoint]] = {}
        for endpoint in ENDPOINTS:
            by_path.setdefault(endpoint.path, {})[endpoint.method] = endpoint
        routes: list[BaseRoute] = [
            *(Route(path, partial(self._serve, e), methods=e) for path, e in by_path.items()),
            Route(f"{PREFIX}/openapi.json", _openapi),
            *dashboard.routes(),
        ]
        self._router = Router(routes, redirect_slashes=False)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Route and serve one request."""
        # Match the encoded path, so that a slash or newline in a parameter cannot change the route.
        scope = {**scope, "app": self, "path": scope["raw_path"].decode("latin-1")}
        try:
            await self._router(scope, receive, send)
        except HTTPException as error:
            raise HttpError(
                error.status_code,
                "no_route",
                f"no route has this method and path; see {PREFIX}/openapi.json, or try /health,"
                " /ready or /metrics",
                headers={name.lower(): value for name, value in (error.headers or {}).items()},
            ) from None

    async def _serve(self, by_method: dict[str, Endpoint], request: Request) -> Response:
        endpoint = by_method["GET" if request.method == "HEAD" else request.method]
        return await self._requests.serve(endpoint, request)


async def _openapi(request: Request) -> Response:
    plain = request.query_params.get("plain", "false").lower()
    if plain not in {"true", "1", "false", "0"}:
        raise HttpError(400, "invalid_argument", "invalid query: plain must be true or false")
    return Response(openapi_json(plain=plain in {"true", "1"}), media_type="application/json")


@cache
def openapi_json(*, plain: bool = False) -> bytes:
    """Return the OpenAPI document of all endpoints, or the plain one for code generators."""
    document = openapi.document(ENDPOINTS)
    if plain:
        make_plain(document)
    return msgspec.json.encode(document)
