"""The path of one Kafka request: its header, its handler and its response frame."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from chronosdb.node.configuration.config import Config
from chronosdb.node.frontends.kafka.call import Api, Call, ConnectionState, Deferred
from chronosdb.node.frontends.kafka.errors import code_of
from chronosdb.node.frontends.kafka.login import Login
from chronosdb.node.frontends.kafka.primitives import INT16, INT32, Reader
from chronosdb.node.frontends.kafka.schema import API_KEYS, ErrorCode, Response, Schema, schemas_of
from chronosdb.node.runtime.environment import Environment
from chronosdb.wire.errors import ChronosError, ProtocolError

_API_VERSIONS: Final = API_KEYS["api_versions"]


class Dispatcher:
    """Handles the requests of one connection."""

    def __init__(
        self, apis: Mapping[int, Api], login: Login, host: str, config: Config, env: Environment
    ) -> None:
        self._apis = apis
        self._login = login
        self._host = host
        self._config = config
        self._env = env
        self._state = ConnectionState()

    async def handle(self, frame: bytes) -> bytes | Callable[[], Awaitable[bytes]]:
        """Return the response frame, or a function that finishes the request and returns it.

        Raises:
            ChronosError: no response can report the error, so the connection must close.
        """
        login = self._login
        if login.expects_bare_token:
            await login.authenticate(frame)
            return b"" if login.failed else INT32.pack(0)
        reader = Reader(frame)
        key = reader.unpack(INT16)
        version = reader.unpack(INT16)
        header = reader.take(4)
        client_id = reader.take(max(0, reader.unpack(INT16))).decode(errors="replace")
        call = Call(login, version, client_id, self._host, self._config, self._env, self._state)
        api = self._apis.get(key)
        if login.session is None and (api is None or api.needs_login):
            await login.without_sasl()
        schemas = schemas_of(key, version)
        if api is None or schemas is None or not api.min_version <= version <= api.max_version:
            return await self._unsupported(call, key, header)
        request, response = schemas
        if request.flexible:
            reader.skip_tagged_fields()
        decoded = request.read(reader)
        encode = partial(_frame, key, header, response)
        try:
            result = await api.handler(call, decoded)
        except ChronosError as error:
            if not response.has_error_code:
                raise
            result = {"error_code": code_of(error), "error_message": error.message}
        return partial(_finish, result, encode) if callable(result) else encode(result)

    async def _unsupported(self, call: Call, key: int, header: bytes) -> bytes:
        """Respond with UNSUPPORTED_VERSION to a request that ApiVersions does not list."""
        message = f"ChronosDB does not support version {call.version} of Kafka API {key}"
        body: Response = {"error_code": ErrorCode.unsupported_version, "error_message": message}
        version = call.version
        if key == _API_VERSIONS:  # The client reads this as version 0, and tries a listed version.
            listed = await self._apis[key].handler(call, None)
            assert not callable(listed)
            body = body | listed
            version = 0
        if key not in API_KEYS.values():  # Clients probe for vendor extensions.
            return INT32.pack(6) + header + INT16.pack(ErrorCode.unsupported_version)
        schemas = schemas_of(key, version)
        if schemas is None or not schemas[1].has_error_code:
            raise ProtocolError(message)
        return _frame(key, header, schemas[1], body)


async def _finish(rest: Deferred, encode: Callable[[Response], bytes]) -> bytes:
    response = await rest()
    return b"" if response is None else encode(response)


def _frame(key: int, header: bytes, schema: Schema, response: Response) -> bytes:
    if schema.flexible and key != _API_VERSIONS:
        header += b"\0"  # No tagged fields.
    pieces = [header, *schema.pieces(response)]
    return b"".join([INT32.pack(sum(map(len, pieces))), *pieces])
