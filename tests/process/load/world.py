"""State shared by the tasks of a load: node addresses, history, recent events and counters."""

import socket
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from random import Random
from typing import Final

import anyio
import trio
from anyio.abc import ByteStream, SocketAttribute

from chronosdb.client import Event, connect
from tests.proof.history import Recorder
from tests.proof.recorded import Recorded

TOPIC: Final = "mixed"
PARTITIONS: Final = 3
#: Group names. The steady group has one permanent member; the others have changing members.
STEADY: Final = "steady"
ORDERED: Final = "ordered"
SHARED: Final = "shared"
GROUPS: Final = (STEADY, ORDERED, SHARED)
#: The number of recent events that other operations choose from.
_POOL: Final = 5000
_RECONNECT_S: Final = 0.1
#: An upper bound on a client's open connections.
_CONNECTIONS: Final = 16


@dataclass(slots=True)
class World:
    """The shared state of one load run."""

    #: Returns the comma-separated node addresses.
    servers: Callable[[], str]
    recorder: Recorder
    seed: int
    #: The maximum delay of the events that fire during the run.
    horizon_ms: int
    #: The groups that have members.
    groups: tuple[str, ...] = GROUPS
    #: A member's maximum batch size.
    batch_size: int = 300
    #: The `tls` and `token` arguments of `connect`.
    credentials: dict[str, str] = field(default_factory=dict)
    #: Counts of operations, errors and faults.
    counts: Counter[str] = field(default_factory=Counter)
    #: Recently published events, acknowledged or not.
    pool: deque[Event] = field(default_factory=lambda: deque(maxlen=_POOL))
    #: Set when the workers should stop.
    finishing: trio.Event = field(default_factory=trio.Event)

    def rng(self, name: str) -> Random:
        """Return an independent random generator, derived from the seed and `name`."""
        return Random(f"{self.seed}/{name}")

    @asynccontextmanager
    async def client(self, proc: str, timeout_s: float = 30.0) -> AsyncIterator[Recorded]:
        """Connect a new recording client as soon as a node is reachable."""
        async with self.line(proc, timeout_s) as (db, _):
            yield db

    @asynccontextmanager
    async def line(
        self, proc: str, timeout_s: float = 30.0
    ) -> AsyncIterator[tuple[Recorded, Callable[[], None]]]:
        """Connect like `client`, and also yield a function that aborts the connections."""
        streams = deque[ByteStream](maxlen=_CONNECTIONS)

        async def dial(host: str, port: int) -> ByteStream:
            stream = await anyio.connect_tcp(host, port)
            streams.append(stream)
            return stream

        def cut() -> None:
            self.recorder.saw("fault", {"what": "cut", "on": True}, proc)
            for stream in streams:
                _abort(stream)

        await self._reachable()
        async with connect(
            self.servers(),
            timeout=timeout_s,
            client_name=proc,
            stream_factory=dial,
            **self.credentials,
        ) as client:
            yield Recorded(client, self.recorder, proc), cut

    async def _reachable(self) -> None:
        """Wait until a node is listening, because a client's first connection is not retried."""
        while True:
            for server in self.servers().split(","):
                host, port = server.rsplit(":", 1)
                with suppress(OSError):
                    await (await trio.open_tcp_stream(host, int(port))).aclose()
                    return
            await trio.sleep(_RECONNECT_S)


def _abort(stream: ByteStream) -> None:
    """Shut down a socket in both directions without a protocol-level close."""
    with suppress(OSError, anyio.ClosedResourceError):  # Already closed.
        stream.extra(SocketAttribute.raw_socket).shutdown(socket.SHUT_RDWR)
