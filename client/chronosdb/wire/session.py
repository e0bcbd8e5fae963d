"""The I/O-free protocol state machine of a connection, used by clients and nodes.

    OPENING --Hello/Welcome--> OPEN --Closing--> CLOSED       any state --violation--> CLOSED

A client sends Hello first, and may send requests only after it receives Welcome.
"""

from collections.abc import Callable
from enum import Enum
from typing import Final

from chronosdb.wire import messages as m
from chronosdb.wire.errors import ProtocolError
from chronosdb.wire.frames import FrameDecoder, frame
from chronosdb.wire.limits import (
    MAX_CONTROL_FRAME_BYTES,
    MAX_FRAME_BYTES,
    MAX_HANDSHAKE_FRAME_BYTES,
)
from chronosdb.wire.unreadable import UNREADABLE


class Role(Enum):
    """The side of a connection: client or server."""

    CLIENT = "client"
    SERVER = "server"


class State(Enum):
    """The lifecycle state of a connection."""

    OPENING = "opening"
    OPEN = "open"
    CLOSED = "closed"


#: The handshake message of each side. Closing and Failed are also allowed while OPENING.
_HANDSHAKE: Final[dict[Role, type[m.Message]]] = {Role.CLIENT: m.Hello, Role.SERVER: m.Welcome}
_PEER: Final = {Role.CLIENT: Role.SERVER, Role.SERVER: Role.CLIENT}
_ALWAYS: Final = (m.Closing, m.Failed)
#: The only messages that need a state check in an OPEN session.
_STEPS: Final = frozenset({m.Hello, m.Welcome, m.Closing})
#: On hot paths, a global is cheaper to look up than an attribute of the enum.
_OPEN: Final = State.OPEN
_CLOSED: Final = State.CLOSED


class Session:
    """Protocol state of one side of one connection.

    Invariant: `state` becomes OPEN only in `_step`, after both Hello and Welcome.
    """

    def __init__(self, role: Role) -> None:
        self.role = role
        self.state = State.OPENING
        self._frames = FrameDecoder(MAX_HANDSHAKE_FRAME_BYTES)
        self._handshake_sent: set[Role] = set()
        self._decode: Callable[[bytes], m.Message] = (
            m.decode_from_client if role is Role.SERVER else m.decode_from_server
        )

    def send(self, message: m.Message) -> bytes:
        """Encode `message` as a frame.

        Raises:
            ProtocolError: the message is too large or not allowed in the current state.
        """
        if self.state is not _OPEN or type(message) in _STEPS:
            self._step(self.role, message)
        body = m.encode(message)
        if len(body) > MAX_FRAME_BYTES:
            raise ProtocolError(
                f"cannot send a message of {len(body)} bytes; the limit is {MAX_FRAME_BYTES}"
            )
        return frame(body)

    def receive_data(self, data: bytes | bytearray | memoryview) -> None:
        """Add bytes from the peer; then call `next_message` until it returns None."""
        self._frames.feed(data)

    def next_message(self) -> m.Message | None:
        """Return the peer's next message, or None if more bytes are needed.

        Raises:
            ProtocolError: the peer broke the protocol; the session is CLOSED.
        """
        if self.state is _CLOSED:
            return None
        try:
            body = self._frames.next_frame()
            if body is None:
                return None
            if len(body) > MAX_CONTROL_FRAME_BYTES:
                _check_large(body)
            try:
                message = self._decode(body)
            except UNREADABLE as error:
                raise ProtocolError(f"not a message of this protocol: {error}") from None
            if self.state is not _OPEN or type(message) in _STEPS:
                self._step(_PEER[self.role], message)
        except ProtocolError:
            self.state = State.CLOSED
            raise
        return message

    @property
    def has_input(self) -> bool:
        """Whether bytes have been received that `next_message` has not returned yet."""
        return self._frames.partial

    @property
    def cut(self) -> bool:
        """Whether a message is incomplete. Ask once `next_message` has returned None."""
        return self._frames.partial

    @property
    def progress(self) -> tuple[int, int]:
        """The bytes received of an incomplete message, and its length if that is known."""
        return self._frames.progress if self.state is _OPEN else (0, 0)

    def _step(self, sender: Role, message: m.Message) -> None:
        """Check that `message` is allowed now, and advance the state."""
        if self.state is State.CLOSED:
            if sender is self.role and isinstance(message, m.Closing):
                return  # Closing may still report a protocol violation.
            raise ProtocolError("the connection is closed")
        is_handshake = isinstance(message, (m.Hello, m.Welcome))
        if self.state is State.OPENING and not is_handshake and not isinstance(message, _ALWAYS):
            raise ProtocolError(
                f"{type(message).__name__} is not allowed before the handshake is done"
            )
        if is_handshake:
            self._check_handshake(sender, message)
        elif isinstance(message, m.Closing):
            self.state = State.CLOSED

    def _check_handshake(self, sender: Role, message: m.Message) -> None:
        if self.state is not State.OPENING or sender in self._handshake_sent:
            raise ProtocolError(f"invalid handshake: a second {type(message).__name__}")
        if sender is Role.SERVER and Role.CLIENT not in self._handshake_sent:
            raise ProtocolError("invalid handshake: Welcome before Hello")
        if not isinstance(message, _HANDSHAKE[sender]):
            raise ProtocolError(f"a {sender.value} may not send {type(message).__name__}")
        self._handshake_sent.add(sender)
        if len(self._handshake_sent) == len(Role):
            self.state = State.OPEN
            self._frames.limit = MAX_FRAME_BYTES


def _check_large(body: bytes) -> None:
    """Raise ProtocolError unless a large frame has the tag of a message that may be large."""
    # The second byte is the tag only after a one-byte array header, which all messages use. With a
    # longer header, a small message could pose as a large one.
    # A tag of 128 or more is preceded by a msgpack marker byte, which gives its width.
    width = {0xCC: 1, 0xCD: 2}.get(body[1])
    tag = body[1] if width is None else int.from_bytes(body[2 : 2 + width])
    if not (body[0] & 0xF0 == 0x90 and tag in m.LARGE_TAGS):
        raise ProtocolError(
            f"received a message of {len(body)} bytes; only messages with columns (packed "
            f"per-event arrays) may exceed {MAX_CONTROL_FRAME_BYTES} bytes"
        )
