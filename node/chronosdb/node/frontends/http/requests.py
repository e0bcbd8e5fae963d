"""Serves one API request: login, limits, validation, the handler, and the response."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qsl, unquote

import msgspec
import trio
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from chronosdb.node.api.access import ANONYMOUS
from chronosdb.node.api.base_session import Sink
from chronosdb.node.api.service import Service, Session
from chronosdb.node.frontends.http.asgi import disconnected
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.credentials import credentials_of
from chronosdb.node.frontends.http.endpoint import Endpoint
from chronosdb.node.frontends.http.models import with_objects
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.frontends.http.sending import wait_for_turn
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.future import Future
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError, ChronosError, InvalidArgument, Overloaded, Timeout

logger = logging.getLogger(__name__)

#: Enough for the largest payload in base64.
MAX_BODY_BYTES: Final = 8 * 1024 * 1024
_BODY_TIMEOUT_S: Final = 30.0
#: Limits on all requests in progress, including long polls.
_REQUESTS_MAX: Final = 4096
_BUFFERED_BYTES_MAX: Final = 128 * 1024 * 1024


class Requests:
    """The API requests in progress on one node."""

    def __init__(self, service: Service, env: Environment) -> None:
        self._service = service
        self._env = env
        self._count = 0
        self._buffered_bytes = 0

    async def serve(self, endpoint: Endpoint, request: Request) -> Response:
        """Return the response to a request, or raise HttpError."""
        headers: dict[str, str] = {}
        try:
            result = await self._call(endpoint, request, headers)
            if result is None:
                return Response(status_code=204, headers=headers)
            body = msgspec.json.encode(with_objects(result)) + b"\n"
        except ChronosError as error:
            raise HttpError.of(error) from None
        except ClientDisconnect:
            raise HttpError(400, "connection_lost", "the client closed its connection") from None
        except HttpError:
            raise
        except Exception:
            logger.exception("unexpected error in %s %s", endpoint.method, endpoint.path)
            raise HttpError(500, "internal", "unexpected error; see the node's log") from None
        headers["chronos-feature-level"] = f"{self._service.feature_level:d}"
        return Response(body, headers=headers, media_type="application/json")

    async def _call(self, endpoint: Endpoint, request: Request, headers: dict[str, str]) -> Any:
        """Return the endpoint's result, and add to the `headers` of its response."""
        revoked = Future[m.Message]()
        sink = Sink(revoked.set, has_capacity=lambda: False, spawn=lambda _work: None)
        with closing(await self._login(endpoint, request, sink)) as session:
            session.forwards = True
            async with self._admitted(request) as body:
                arguments = endpoint.arguments(*_url_parameters(request), body)
                name = endpoint.handler.__name__
                login_required = self._service.requires_login
                may_split = self._service.feature_level >= m.SplitTopic.level
                call = Call(
                    name, session, self._env, login_required=login_required, may_split=may_split
                )
                with trio.move_on_after(endpoint.timeout_s):
                    result = await _first_of(
                        partial(self._handle, endpoint, request, call, arguments),
                        partial(_fail_on_disconnect, request),
                        partial(_fail_on_revocation, revoked),
                    )
                    if call.warning:
                        headers["chronos-warning"] = call.warning
                    return result
        raise Timeout(f"no result within {endpoint.timeout_s:g} s; a change may still take effect")

    async def _handle(
        self, endpoint: Endpoint, request: Request, call: Call, arguments: dict[str, Any]
    ) -> Any:
        if endpoint.bulk:
            await wait_for_turn(request.scope, self._service.output)
        await self._env.clock.wait_for_votes()
        return await endpoint.handler(call, **arguments)

    async def _login(self, endpoint: Endpoint, request: Request, sink: Sink) -> Session:
        credentials = credentials_of(request.scope)
        anonymous = not (credentials.token or credentials.certificate_name)
        if anonymous and endpoint.public:
            return self._service.session(ANONYMOUS)
        try:
            return await self._service.login(credentials, sink)
        except Overloaded as error:
            raise HttpError(429, error.code, error.message) from None
        except AuthError:
            if not anonymous:
                raise
        raise AuthError("this node requires authentication: send `Authorization: Bearer TOKEN`")

    @asynccontextmanager
    async def _admitted(self, request: Request) -> AsyncIterator[bytes]:
        """Read a request's body, and count both against the node's limits until the block ends."""
        chunks: list[bytes] = []
        size = 0
        self._count += 1
        try:
            _check_body(request, int(request.headers.get("content-length", 0)))
            with trio.move_on_after(_BODY_TIMEOUT_S) as timeout:
                more = True
                while more:  # An async generator such as `request.stream` would need closing.
                    message = await request.receive()
                    if message["type"] == "http.disconnect":
                        raise ClientDisconnect
                    chunks.append(chunk := message.get("body", b""))
                    more = message.get("more_body", False)
                    size = size + len(chunk)
                    self._buffered_bytes += len(chunk)
                    _check_body(request, size)
                    if self._count > _REQUESTS_MAX or self._buffered_bytes > _BUFFERED_BYTES_MAX:
                        raise Overloaded("too many HTTP requests are in progress; try again")
            if timeout.cancelled_caught:
                detail = f"the request body did not arrive within {_BODY_TIMEOUT_S:g} s"
                raise HttpError(408, "timeout", detail)
            body = b"".join(chunks).removeprefix(b"\xef\xbb\xbf")  # A byte order mark.
            chunks.clear()
            yield body
        finally:
            self._count -= 1
            self._buffered_bytes -= size


def _check_body(request: Request, size: int) -> None:
    if size > MAX_BODY_BYTES:
        detail = f"the request body exceeds {MAX_BODY_BYTES} bytes; send fewer events at a time"
        raise HttpError(413, "too_large", detail)
    media_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    encoding = request.headers.get("content-encoding", "identity")
    if size and (media_type, encoding) != ("application/json", "identity"):
        detail = "send uncompressed JSON, with the header `content-type: application/json`"
        raise HttpError(415, "unsupported_media_type", detail)


def _url_parameters(request: Request) -> tuple[dict[str, str], dict[str, str]]:
    """Return the decoded parameters of the path and of the query."""
    try:
        path = {name: unquote(raw, errors="strict") for name, raw in request.path_params.items()}
        query = request.scope["query_string"].decode()
        pairs = parse_qsl(query, keep_blank_values=True, errors="strict")
    except UnicodeError:
        raise InvalidArgument("the URL must be percent-encoded UTF-8") from None
    if len(dict(pairs)) < len(pairs):
        raise InvalidArgument("a query parameter is repeated; give each only once")
    return path, dict(pairs)


async def _first_of(*functions: Callable[[], Awaitable[Any]]) -> Any:
    """Run functions concurrently until one returns or raises, and do the same."""
    outcomes: list[Any] = []

    async def run(function: Callable[[], Awaitable[Any]]) -> None:
        try:
            outcomes.append(await function())
        except Exception as error:  # noqa: BLE001 - raised below, outside an exception group
            outcomes.append(error)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for function in functions:
            nursery.start_soon(run, function)
    if isinstance(outcomes[0], Exception):
        raise outcomes[0]
    return outcomes[0]


async def _fail_on_disconnect(request: Request) -> None:
    await disconnected(request.receive)
    raise ClientDisconnect


async def _fail_on_revocation(revoked: Future[m.Message]) -> None:
    notice = await revoked.get()
    assert isinstance(notice, m.Closing)
    raise AuthError(notice.reason)
