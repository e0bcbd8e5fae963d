"""The path of one Kafka request: its header, its handler and its response frame."""

import struct
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Final

from chronosdb.node.api.base_session import Work
from chronosdb.node.configuration.config import Config
from chronosdb.node.frontends.kafka.call import Api, Call, ConnectionState, Pipelined
from chronosdb.node.frontends.kafka.errors import code_of
from chronosdb.node.frontends.kafka.login import Login
from chronosdb.node.frontends.kafka.primitives import INT16, INT32, Reader
from chronosdb.node.frontends.kafka.responses import Responses
from chronosdb.node.frontends.kafka.schema import (
    API_KEYS,
    ErrorCode,
    Request,
    Response,
    Schema,
    schemas_of,
)
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.scheduling.admission import PIPELINED, UNIT_BYTES, Waiter
from chronosdb.wire.errors import ChronosError, ProtocolError

_API_VERSIONS: Final = API_KEYS["api_versions"]
_PRODUCE: Final = API_KEYS["produce"]
#: What a small Produce takes of the node's allowance.
_COST: Final = 3
_NAME_CHARS: Final = 256
#: The API key, its version, the correlation id, and the length of the client id.
_HEADER: Final = struct.Struct(">hh4sh")


class Dispatcher:
    """Handles the requests of one connection."""

    def __init__(
        self,
        apis: Mapping[int, Api],
        login: Login,
        responses: Responses,
        host: str,
        config: Config,
        *,
        env: Environment,
    ) -> None:
        self._apis = apis
        self._login = login
        self._responses = responses
        self._host = host
        self._config = config
        self._env = env
        self._gate = env.admission.gate("kafka", PIPELINED)
        self._state = ConnectionState()

    def handle(self, frame: bytes) -> Iterator[Work]:
        """Handle a request, and yield whatever the caller must await before the next step.

        Raises:
            ChronosError: no response can report the error, so the connection must close.
        """
        login = self._login
        if login.expects_bare_token:
            yield partial(self._respond, len(frame), self._bare_token, frame)
            return
        reader = Reader(frame)
        key, version, header, id_bytes = _HEADER.unpack(reader.take(_HEADER.size))
        client_id = reader.take(max(0, id_bytes)).decode(errors="replace")
        call = Call(login, version, client_id, self._host, self._config, self._env, self._state)
        api = self._apis.get(key)
        if login.session is None and (api is None or api.needs_login):
            yield login.without_sasl
        schemas = schemas_of(key, version)
        if api is None or schemas is None or not api.min_version <= version <= api.max_version:
            yield partial(self._respond, len(frame), self._unsupported, call, key, header)
            return
        request, response = schemas
        if request.flexible:
            reader.skip_tagged_fields()
        decoded = request.read(reader)
        if key == _PRODUCE and not self._gate.take(cost := _COST + len(frame) // UNIT_BYTES):
            yield self._queue(f"{self._host} {client_id[:_NAME_CHARS]}", decoded, cost)
        encode = partial(_frame, key, header, response)
        if isinstance(api.handler, Pipelined):
            finish = yield from api.handler.steps(call, decoded)
            finish(self._responses.reserve(len(frame), encode))
        else:
            handle = partial(api.handler, call, decoded)
            yield partial(self._respond, len(frame), _result, handle, response, encode)

    def end_wait(self) -> None:
        """Have a Fetch that waits for events respond now."""
        if self._state.end_wait is not None:
            self._state.end_wait()

    def _queue(self, caller: str, request: Request, cost: int) -> Work:
        """Return the wait for a Produce's turn.

        None is refused: a producer has few requests in flight, and fills larger batches meanwhile.
        """
        for topic in request.topic_data[:1]:
            self._gate.note_source(caller, topic.name[:_NAME_CHARS], cost)
        self._gate.add(self, waiter := Waiter(cost, lambda: False, may_refuse=False))
        return waiter.wake.wait

    async def _respond[*Args](
        self, request_bytes: int, build: Callable[[*Args], Awaitable[bytes]], *arguments: *Args
    ) -> None:
        self._responses.add(request_bytes, await build(*arguments))

    async def _bare_token(self, frame: bytes) -> bytes:
        await self._login.authenticate(frame)
        return b"" if self._login.failed else INT32.pack(0)

    async def _unsupported(self, call: Call, key: int, header: bytes) -> bytes:
        """Respond with UNSUPPORTED_VERSION to a request that ApiVersions does not list."""
        message = f"ChronosDB does not support version {call.version} of Kafka API {key}"
        body: Response = {"error_code": ErrorCode.unsupported_version, "error_message": message}
        version = call.version
        if key == _API_VERSIONS:  # The client reads this as version 0, and tries a listed version.
            list_apis = self._apis[key].handler
            assert not isinstance(list_apis, Pipelined)
            body |= await list_apis(call, None)
            version = 0
        if key not in API_KEYS.values():  # Clients probe for vendor extensions.
            return INT32.pack(6) + header + INT16.pack(ErrorCode.unsupported_version)
        schemas = schemas_of(key, version)
        if schemas is None or not schemas[1].has_error_code:
            raise ProtocolError(message)
        return _frame(key, header, schemas[1], body)


async def _result(
    handle: Callable[[], Awaitable[Response]], schema: Schema, encode: Callable[[Response], bytes]
) -> bytes:
    try:
        result = await handle()
    except ChronosError as error:
        if not schema.has_error_code:
            raise
        result = {"error_code": code_of(error), "error_message": error.message}
    return encode(result)


def _frame(key: int, header: bytes, schema: Schema, response: Response) -> bytes:
    if schema.flexible and key != _API_VERSIONS:
        header += b"\0"  # No tagged fields.
    pieces = [header, *schema.pieces(response)]
    return b"".join([INT32.pack(sum(map(len, pieces))), *pieces])
