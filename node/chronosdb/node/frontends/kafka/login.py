"""Authentication of a Kafka connection, by SASL/PLAIN or by its TLS certificate."""

from collections.abc import Callable
from typing import Final

from chronosdb.node.api.access import Credentials
from chronosdb.node.api.base_session import Sink
from chronosdb.node.api.service import Service, Session
from chronosdb.node.frontends.kafka.schema import ErrorCode, Response
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.wire.errors import AuthError, ChronosError

_PLAIN: Final = "PLAIN"


class Login:
    """The authentication state of one connection. `disconnect` runs if its access is revoked."""

    def __init__(self, service: Service, stream: Stream, disconnect: Callable[[], None]) -> None:
        self._service = service
        self._stream = stream
        # The session opens no streams, so the only message for the sink is `Closing`.
        self._sink = Sink(lambda _: disconnect(), lambda: False, lambda _: None)
        self._handshake_version: int | None = None
        self.session: Session | None = None
        #: Whether the connection must close after the current response.
        self.failed = False

    @property
    def is_required(self) -> bool:
        """Whether the client still has to authenticate."""
        return self.session is None and self._service.requires_login

    @property
    def expects_bare_token(self) -> bool:
        """Whether the next frame holds credentials without a header, as after SaslHandshake v0."""
        return self._handshake_version == 0 and self.session is None

    def handshake(self, version: int, mechanism: str) -> Response:
        """Respond to SaslHandshake."""
        if self.session is not None or self._handshake_version is not None:
            return self._fail(ErrorCode.illegal_sasl_state)
        if mechanism != _PLAIN:
            return self._fail(ErrorCode.unsupported_sasl_mechanism)
        self._handshake_version = version
        return {"mechanisms": [_PLAIN]}

    async def authenticate(self, message: bytes) -> Response:
        """Respond to SaslAuthenticate. The password in the RFC 4616 `message` is a token."""
        if self.session is not None or self._handshake_version is None:
            return self._fail(ErrorCode.illegal_sasl_state, "send one SaslHandshake first")
        match message.decode(errors="replace").split("\0"):
            case [act_as, user, token] if token and act_as in {"", user}:
                try:
                    await self._open(token, user)
                except ChronosError as error:
                    return self._fail(ErrorCode.sasl_authentication_failed, error.message)
                return {}
        advice = "send the user's name as the username, and its token as the password"
        return self._fail(ErrorCode.sasl_authentication_failed, advice)

    async def without_sasl(self) -> None:
        """Log in by certificate, or anonymously if the node allows that. Raises ChronosError."""
        if self.is_required and self._stream.certificate_name() is None:
            raise AuthError("the client must authenticate; set sasl.mechanism=PLAIN in it")
        await self._open(None, None)

    def close(self) -> None:
        """Close the session, if there is one."""
        if self.session is not None:
            self.session.close()

    async def _open(self, token: str | None, user: str | None) -> None:
        stream = self._stream
        credentials = Credentials(token, stream.certificate_name(), stream.remote_host(), user)
        self.session = await self._service.login(credentials, self._sink)

    def _fail(self, code: ErrorCode, message: str | None = None) -> Response:
        self.failed = True
        return {"error_code": code, "error_message": message, "mechanisms": [_PLAIN]}
