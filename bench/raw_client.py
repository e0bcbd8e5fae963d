"""Clients that are only a socket, so that one process can play a fleet of thousands."""

import resource
import socket
from collections.abc import Sequence
from typing import Final

from bench.errors import BenchError
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from chronosdb.wire.limits import PROTOCOL_VERSION

#: File descriptors for uses other than the clients.
_SPARE_FILES: Final = 200


def allow_connections(count: int) -> None:
    """Raise this process's limit of open files."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < count + _SPARE_FILES:
        raise BenchError(f"`ulimit -Hn` is {hard}: raise it, or lower --count")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


class RawClient:
    """A blocking connection that has finished its handshake."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=120)
        self._session = Session(Role.CLIENT)
        self.close = self._socket.close
        self.call([m.Hello(PROTOCOL_VERSION, "fleet")])

    def call(self, requests: Sequence[m.Message]) -> None:
        """Send requests, and wait for as many responses. Raises BenchError if one is refused."""
        self._socket.sendall(b"".join(map(self._session.send, requests)))
        left = len(requests)
        while left:
            match self._session.next_message():
                case None:
                    if not (data := self._socket.recv(65536)):
                        raise BenchError("the node closed a connection")
                    self._session.receive_data(data)
                case m.Failed(message=reason) | m.Closing(reason=reason):
                    raise BenchError(reason)
                case message:
                    left -= isinstance(message, m.Welcome) or bool(getattr(message, "request", 0))


def subscribe(number: int, topic: str, group: str, member: str = "") -> m.Subscribe:
    """Build the request with which a new Python consumer joins a shared group."""
    flags = "cooperative", "inquiries", "resumes", "holds_nothing", "permits", "times"
    options = dict.fromkeys(flags, True) | {"slots": 0}
    return m.Subscribe(number, number, topic, group, "shared", "earliest", 1, member, **options)  # type: ignore[arg-type]
