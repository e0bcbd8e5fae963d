"""Serves one API request: login, limits, validation, the handler, and the response."""

import logging
from codecs import BOM_UTF8
from collections.abc import Mapping
from contextlib import nullcontext
from functools import cache
from typing import Any, Final

import msgspec
import trio

from chronosdb.node.api.access import ANONYMOUS
from chronosdb.node.api.service import Service, Session
from chronosdb.node.frontends.http.call import Call, Waiters
from chronosdb.node.frontends.http.endpoint import Endpoint
from chronosdb.node.frontends.http.exchange import (
    PIECE_BYTES,
    PIECE_S,
    Disconnected,
    Exchange,
    Headers,
)
from chronosdb.node.frontends.http.models import with_objects
from chronosdb.node.frontends.http.problems import HttpError
from chronosdb.node.runtime.clocks.timeouts import Timeouts
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.life_cycle import Deadline
from chronosdb.wire.errors import AuthError, ChronosError, Overloaded, Timeout

logger = logging.getLogger(__name__)

#: Enough for the largest payload in base64.
MAX_BODY_BYTES: Final = 8 * 1024 * 1024
#: Limits on all requests in progress, including long polls, but without those that wait for a job's end.
_REQUESTS_MAX: Final = 4096
_BUFFERED_BYTES_MAX: Final = 128 * 1024 * 1024


class _Request:
    """The state of one request in progress."""

    #: The bytes of its body that count against the node's limit.
    size = 0
    #: Why its credentials or grants no longer hold, or "".
    revocation = ""

    def __init__(self, endpoint: Endpoint, exchange: Exchange) -> None:
        self.endpoint = endpoint
        self.exchange = exchange
        self.response_headers: Headers = {}

    def revoke(self, reason: str) -> None:
        self.revocation = reason
        self.exchange.scope.cancel()


class Requests:
    """The API requests in progress on one node."""

    def __init__(self, service: Service, env: Environment) -> None:
        self._service = service
        self._env = env
        self._timeouts = cache(Timeouts)
        #: A request leaves no state in its session, so those without a login share one.
        self._anonymous = service.session(ANONYMOUS)
        self._count = 0
        self._waiters = Waiters()
        self._buffered_bytes = 0
        #: The requests whose bodies are arriving, oldest first, with their scopes and start times.
        self._uploads: dict[_Request, tuple[trio.CancelScope, float]] = {}

    async def serve(self, endpoint: Endpoint, exchange: Exchange, *parameters: str) -> None:
        """Respond to a request, given the encoded parameters of its path, or raise HttpError."""
        request = _Request(endpoint, exchange)
        try:
            body = _encode(await self._call(request, parameters))
        except ChronosError as error:
            raise HttpError.of(error) from None
        except HttpError, Disconnected:
            raise
        except Exception:
            logger.exception("unexpected error in %s %s", endpoint.method, endpoint.path)
            raise HttpError(500, "internal", "unexpected error; see the node's log") from None
        headers = request.response_headers
        if body:
            headers[b"chronos-feature-level"] = b"%d" % self._service.feature_level
            headers[b"content-type"] = b"application/json"
        responding = exchange.respond(200 if body else 204, headers, body)
        del body  # The response frees each piece that it has sent.
        await responding

    async def _call(self, request: _Request, parameters: tuple[str, ...]) -> Any:
        """Return the endpoint's result. A deadline, a disconnect or a revocation cancels it."""
        endpoint = request.endpoint
        exchange = request.exchange
        service = self._service
        timeouts = self._timeouts(endpoint.timeout_s)
        session = await self._login(request) if service.requires_login else self._anonymous
        session.forwards = True
        self._count += 1
        try:
            body = self._admit(request, exchange.receive_now())
            if exchange.has_more_body:
                body = await self._read_rest(request, bytearray(body))
            arguments = endpoint.arguments(parameters, exchange.query, body.removeprefix(BOM_UTF8))
            call = Call(endpoint.handler.__name__, session, self._env, service, self._waiters)
            timeouts.start(exchange.scope.cancel)
            with exchange.scope:
                if endpoint.bulk or self._env.clock.awaits_votes():
                    result = await self._wait_and_handle(endpoint, call, arguments)
                else:
                    result = await endpoint.handler(call, **arguments)
                if call.warning:
                    request.response_headers[b"chronos-warning"] = _header_text(call.warning)
                return result
        finally:
            timeouts.stop(exchange.scope.cancel)
            self._count -= 1
            self._buffered_bytes -= request.size
            if session is not self._anonymous:
                session.close()
        if exchange.is_abandoned:
            raise Disconnected
        if request.revocation:
            raise AuthError(request.revocation)
        if trio.current_time() >= self._env.life.deadline_s(Deadline.REQUESTS):
            raise Timeout("the node has stopped before a result; a change may still take effect")
        raise Timeout(f"no result within {endpoint.timeout_s:g} s; a change may still take effect")

    async def _wait_and_handle(
        self, endpoint: Endpoint, call: Call, arguments: dict[str, Any]
    ) -> Any:
        with await self._service.output.turn() if endpoint.bulk else nullcontext():
            await self._env.clock.wait_for_votes()
            return await endpoint.handler(call, **arguments)

    async def _login(self, request: _Request) -> Session:
        credentials = request.exchange.credentials()
        anonymous = not (credentials.token or credentials.certificate_name)
        if anonymous and request.endpoint.public:
            return self._anonymous
        try:
            return await self._service.login(credentials, on_revoked=request.revoke)
        except Overloaded as error:
            raise HttpError(429, error.code, error.message) from None
        except AuthError:
            if not anonymous:
                raise
        raise AuthError("this node requires authentication: send `Authorization: Bearer TOKEN`")

    async def _read_rest(self, request: _Request, body: bytearray) -> bytes:
        with trio.move_on_after(PIECE_S) as scope:
            self._uploads[request] = scope, trio.current_time()
            try:
                while request.exchange.has_more_body:
                    pieces = len(body) // PIECE_BYTES
                    body += self._admit(request, await request.exchange.receive())
                    if len(body) // PIECE_BYTES > pieces:
                        scope.deadline = trio.current_time() + PIECE_S
                return bytes(body)
            finally:
                has_given_way = self._uploads.pop(request, None) is None
        if has_given_way:
            detail = f"the request body took over {PIECE_S:g} s, and others need its memory"
        else:
            detail = f"the request body's next {PIECE_BYTES} bytes took over {PIECE_S:g} s"
        raise HttpError(408, "timeout", f"{detail}; try again")

    def _make_room(self) -> None:
        """End slow uploads until the bodies fit into their limit, or raise Overloaded."""
        while self._uploads and self._buffered_bytes > _BUFFERED_BYTES_MAX:
            request, (scope, began_s) = next(iter(self._uploads.items()))
            if trio.current_time() - began_s < PIECE_S:
                break
            del self._uploads[request]
            scope.cancel()
            self._buffered_bytes -= request.size
            request.size = 0
        working = self._count - self._waiters.count
        if working > _REQUESTS_MAX or self._buffered_bytes > _BUFFERED_BYTES_MAX:
            raise Overloaded("too many HTTP requests are in progress; try again")

    def _admit(self, request: _Request, part: bytes) -> bytes:
        """Count a part of a body against the limits, and return it."""
        request.size += len(part)
        self._buffered_bytes += len(part)
        headers = request.exchange.headers
        _check_body(headers, max(request.size, int(headers.get(b"content-length", 0))))
        if self._count > _REQUESTS_MAX or self._buffered_bytes > _BUFFERED_BYTES_MAX:
            self._make_room()
        return part


def _check_body(headers: Mapping[bytes, bytes], size: int) -> None:
    if size > MAX_BODY_BYTES:
        detail = f"the request body exceeds {MAX_BODY_BYTES} bytes; send fewer events at a time"
        raise HttpError(413, "too_large", detail)
    media_type = headers.get(b"content-type", b"").partition(b";")[0].strip().lower()
    encoding = headers.get(b"content-encoding", b"identity")
    if size and (media_type, encoding) != (b"application/json", b"identity"):
        detail = "send uncompressed JSON, with the header `content-type: application/json`"
        raise HttpError(415, "unsupported_media_type", detail)


def _encode(result: Any) -> bytes:
    return b"" if result is None else msgspec.json.encode(with_objects(result)) + b"\n"


def _header_text(text: str) -> bytes:
    return " ".join(text.splitlines()).encode("latin-1", "backslashreplace")
