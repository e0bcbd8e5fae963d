"""The adapter interface for peers: the systems that ChronosDB is compared with."""

import shutil
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Protocol

from bench.peers.item import Item
from bench.peers.wire import Count, receive


class Lane(Protocol):
    """A publisher connection that sends one event at a time and waits for its ack."""

    def fileno(self) -> int:
        """Return the file descriptor to poll."""

    def send(self, one: Item) -> None:
        """Send one event without waiting."""

    def acks(self) -> int:
        """Read from the connection, which must be readable, and return the number of acks."""

    def close(self) -> None:
        """Close the connection."""


@dataclass
class SocketLane:
    """A `Lane` over a plain socket, given a request encoder and an ack counter."""

    wire: socket.socket
    encode: Callable[[Item], bytes]
    count: Count

    def fileno(self) -> int:
        return self.wire.fileno()

    def send(self, one: Item) -> None:
        self.wire.sendall(self.encode(one))

    def acks(self) -> int:
        return self.count(receive(self.wire))

    def close(self) -> None:
        self.wire.close()


@dataclass(frozen=True)
class Peer(ABC):
    """An adapter that starts and drives one system. It is pickled to the client process."""

    name: ClassVar[str]
    #: True if the system syncs once per event. It then gets fewer events, and data that only
    #: prepares a measurement is stored without fsync.
    slow: ClassVar[bool] = False

    #: The server's loopback port.
    port: int = 0

    @classmethod
    @abstractmethod
    def missing(cls) -> str | None:
        """Return installation instructions if a dependency is missing, otherwise None."""

    # ---- the server -------------------------------------------------------------------------

    def prepare(self, home: Path) -> None:  # noqa: B027 - most have nothing to prepare
        """Initialize the empty directory before the server's first start."""

    @abstractmethod
    def command(self, home: Path, *, durable: bool) -> list[str]:
        """Return the server's command line. With `durable`, it syncs before each ack."""

    def owner(self) -> str | None:
        """Return the user that the server must run as, or None for the current user."""
        return None

    def helper(self) -> list[str] | None:
        """Return the command line of a companion process of the server, if it needs one."""
        return None

    # ---- the client -------------------------------------------------------------------------

    @abstractmethod
    def ping(self) -> None:
        """Raise BenchError or OSError unless the server is ready."""

    @abstractmethod
    def setup(self) -> None:
        """Create the queue on a new server."""

    @abstractmethod
    def pending(self) -> int:
        """Count the stored events that are not yet due."""

    @abstractmethod
    def publish(self, batches: Iterable[list[Item]], batch: int, in_flight: int) -> None:
        """Publish by the fastest method for this batch size, and wait for all acks."""

    @abstractmethod
    def lane(self) -> Lane:
        """Open a connection for publishing single events."""

    @abstractmethod
    def consume(self) -> Generator[list[bytes]]:
        """Yield batches of payloads, acking each when the next is requested.

        While idle, yield an empty batch at least once per second, so that the caller can stop.
        """


def lacks(program: str, package: str) -> str | None:
    """Return installation instructions if `program` is not on PATH, otherwise None."""
    if shutil.which(program):
        return None
    return f"{program} is not installed: apt-get install {package}, or make bench-peers"
