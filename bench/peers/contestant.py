"""A common interface to ChronosDB and the systems that it is compared with."""

from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Protocol

from bench import publishing, receiving
from bench.errors import BenchError
from bench.host import free_ports
from bench.lab import Lab
from bench.load import Load
from bench.node_process import NodeProcess
from bench.peers import clients, native
from bench.peers.peer import Peer
from bench.peers.server import Server
from bench.publishing import Pace, Singles
from bench.receiving import Receipts, until_state
from bench.stopwatch import Spent


class Serving(Protocol):
    """A running server and its client."""

    def publish(self, load: Load) -> Spent:
        """Publish a load and return the client's elapsed and CPU time."""

    def singles(self, callers: int, pace: Pace) -> Singles:
        """Publish single events on `callers` connections."""

    def receive(self, count: int, until_ms: int) -> Future[Receipts]:
        """Start consuming in the background."""

    def drain(self, load: Load) -> Spent:
        """Consume a published load whose events are already due."""

    def rss_bytes(self) -> int:
        """Return the server's resident memory."""

    def make_durable(self) -> None:
        """Make the server sync to disk before each ack from now on."""

    def crash(self, load: Load) -> float:
        """Kill and restart the server, verify the load, and return the startup seconds."""


class Contestant(Protocol):
    """A system to measure."""

    @property
    def name(self) -> str:
        """The name shown in result tables."""

    @property
    def slow(self) -> bool:
        """Whether the system syncs once per event and therefore gets fewer events."""

    def missing(self) -> str | None:
        """Return installation instructions if a dependency is missing, otherwise None."""

    def serving(self, lab: Lab, *, durable: bool) -> AbstractContextManager[Serving]:
        """Start a server with no data, and remove it on exit."""


class Ours:
    """ChronosDB with default settings. All work but `singles` uses the public client library."""

    name = "ChronosDB"
    slow = False

    def missing(self) -> str | None:
        return None

    @contextmanager
    def serving(self, lab: Lab, *, durable: bool) -> Iterator[Serving]:
        """Start a node, which is always durable."""
        del durable
        with lab.home() as home:
            node = _OurNode(lab, home)
            try:
                yield node
            finally:
                node.process.kill()


class _OurNode:
    def __init__(self, lab: Lab, home: Path) -> None:
        self._lab = lab
        self._home = home
        self.process = NodeProcess(home)

    def publish(self, load: Load) -> Spent:
        return self._lab.run(publishing.publish, self.process.address, load)

    def singles(self, callers: int, pace: Pace) -> Singles:
        address = self.process.address
        self._lab.run(publishing.make_topic, address, Load("bench", 1, None))
        lane = partial(native.lane, int(address.rpartition(":")[2]), "bench")
        return self._lab.run(clients.publish_singles, lane, callers, pace)

    def receive(self, count: int, until_ms: int) -> Future[Receipts]:
        address = self.process.address
        return self._lab.start(receiving.receive, address, "bench", count, until_ms)

    def drain(self, load: Load) -> Spent:
        address = self.process.address
        topic = load.topic
        self._lab.run(until_state, address, topic, load.edge_ids(), "fired")
        return self._lab.run(receiving.drain, address, topic, load.count)

    def rss_bytes(self) -> int:
        return self.process.rss_bytes()

    def make_durable(self) -> None:
        pass

    def crash(self, load: Load) -> float:
        self.process.kill()
        self.process = NodeProcess(self._home)
        address = self.process.address
        self._lab.run(until_state, address, load.topic, load.edge_ids(), "pending")
        return self.process.ready_s


class Theirs:
    """A compared system, driven by a minimal socket client."""

    def __init__(self, kind: type[Peer]) -> None:
        self._kind = kind
        self.name = kind.name
        self.slow = kind.slow

    def missing(self) -> str | None:
        return self._kind.missing()

    @contextmanager
    def serving(self, lab: Lab, *, durable: bool) -> Iterator[Serving]:
        with lab.home() as home:
            peer = self._kind(*free_ports(1))
            peer.prepare(home)
            server = Server(peer, home)
            try:
                server.start(durable=durable)
                peer.setup()
                yield _TheirServer(lab, peer, server)
            finally:
                server.kill()


class _TheirServer:
    def __init__(self, lab: Lab, peer: Peer, server: Server) -> None:
        self._lab = lab
        self._peer = peer
        self._server = server

    def publish(self, load: Load) -> Spent:
        return self._lab.run(clients.publish, self._peer, load)

    def singles(self, callers: int, pace: Pace) -> Singles:
        return self._lab.run(clients.publish_singles, self._peer.lane, callers, pace)

    def receive(self, count: int, until_ms: int) -> Future[Receipts]:
        return self._lab.start(clients.receive, self._peer, count, until_ms)

    def drain(self, load: Load) -> Spent:
        return self._lab.run(clients.drain, self._peer, load.count)

    def rss_bytes(self) -> int:
        return self._server.rss_bytes()

    def make_durable(self) -> None:
        self._server.stop()
        self._server.start(durable=True)

    def crash(self, load: Load) -> float:
        self._server.kill()
        took_s = self._server.start(durable=True)
        found = self._peer.pending()
        if found < load.count:
            raise BenchError(f"{load.count - found} of {load.count} events are gone after kill -9")
        return took_s
