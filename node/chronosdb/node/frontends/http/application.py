"""The table of routes of the API and the dashboard. A node imports it on first use."""

import re
from collections.abc import Awaitable, Callable
from functools import cache, partial
from typing import Final, NamedTuple, TypeAlias
from urllib.parse import parse_qsl

import msgspec

from chronosdb.node.api.service import Service
from chronosdb.node.frontends.http import dashboard, openapi
from chronosdb.node.frontends.http.endpoint import PREFIX
from chronosdb.node.frontends.http.exchange import Exchange
from chronosdb.node.frontends.http.plain_openapi import make_plain
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.frontends.http.requests import Requests
from chronosdb.node.frontends.http.routes import ENDPOINTS
from chronosdb.node.runtime.environment import Environment

#: `{name}` stands for one segment of a path, and `{name:path}` for all the rest.
_PARAMETER: Final = re.compile(r"\{\w+(:path)?\}")
_NO_ROUTE: Final = (
    f"no route has this method and path; see {PREFIX}/openapi.json, or try /health, /ready or"
    " /metrics"
)

#: Takes the exchange, and then the encoded parameters of its path.
_Handler: TypeAlias = Callable[..., Awaitable[None]]


class _Route(NamedTuple):
    #: The route's name in metrics.
    template: str
    pattern: re.Pattern[str]
    by_method: dict[str, _Handler]


class Application:
    """Finds the handler of each request."""

    def __init__(self, service: Service, env: Environment) -> None:
        requests = Requests(service, env)
        by_path: dict[str, dict[str, _Handler]] = {f"{PREFIX}/openapi.json": {"GET": _openapi}}
        for one in ENDPOINTS:
            by_path.setdefault(one.path, {})[one.method] = partial(requests.serve, one)
        by_path |= {path: {"GET": serve} for path, serve in dashboard.routes().items()}
        self._routes = [_route(path, by_method) for path, by_method in by_path.items()]
        #: One match finds the route: its number is that of the empty group at the pattern's end.
        self._any = re.compile("|".join(f"{_pattern(path, '{}')}()" for path in by_path))

    def serve(self, exchange: Exchange) -> Awaitable[None]:
        """Route and serve one request, or raise HttpError."""
        # Match the encoded path, so that a slash or newline in a parameter cannot change the route.
        if (match := self._any.fullmatch(exchange.path)) is None:
            raise HttpError(404, "no_route", _NO_ROUTE)
        assert match.lastindex is not None
        exchange.route, pattern, by_method = self._routes[match.lastindex - 1]
        if (handler := by_method.get(exchange.method)) is None:
            allowed = ", ".join(sorted(by_method)).encode()
            raise HttpError(405, "no_route", _NO_ROUTE, headers={b"allow": allowed})
        parameters = pattern.fullmatch(exchange.path)
        assert parameters is not None
        return handler(exchange, *parameters.groups())


def _route(path: str, by_method: dict[str, _Handler]) -> _Route:
    if "GET" in by_method:
        by_method["HEAD"] = by_method["GET"]
    template = "/static/{file}" if path.startswith("/static/") else path.replace(":path}", "}")
    return _Route(template, re.compile(_pattern(path, "({})")), by_method)


def _pattern(path: str, around: str) -> str:
    """Return a regular expression for a path, with each parameter's in the format `around`."""
    escaped = path.replace(".", r"\.")
    return _PARAMETER.sub(lambda one: around.format(".*" if one[1] else "[^/]++"), escaped)


async def _openapi(exchange: Exchange) -> None:
    query = dict(parse_qsl(exchange.query.decode("latin-1"), keep_blank_values=True))
    plain = query.get("plain", "false").lower()
    if plain not in {"true", "1", "false", "0"}:
        raise HttpError(400, "invalid_argument", "invalid query: plain must be true or false")
    document = openapi_json(plain=plain in {"true", "1"})
    await exchange.respond(200, {b"content-type": b"application/json"}, document)


@cache
def openapi_json(*, plain: bool = False) -> bytes:
    """Return the OpenAPI document of all endpoints, or the plain one for code generators."""
    document = openapi.document(ENDPOINTS)
    if plain:
        make_plain(document)
    return msgspec.json.encode(document)
