"""A local cluster of real `chronos-node` processes."""

import signal
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trio

from chronosdb.client import connect
from tests.process.faults_machine import SyncDelay
from tests.process.harness import NodeProcess, chronos, free_port
from tests.process.proxy_process import CableProcess
from tests.support.pki import Pki

FOUNDERS: Final = ("n1", "n2", "n3")
#: An explicit cluster name, because nodes may be given different peer addresses.
CLUSTER: Final = "local"
_SECRET: Final = b"known to all nodes of the tests\n"
_START_S: Final = 120.0


class ClusterNode:
    """A node process whose ports stay the same across restarts."""

    def __init__(self, directory: Path, name: str, *, forwarded: bool) -> None:
        self.name = name
        self.peer_port = free_port()
        #: The port that peers connect to: the proxy's, if there is one.
        self.advertised_port = free_port() if forwarded else self.peer_port
        self.process = NodeProcess(directory / name, directory / f"{name}.log")
        self.process.address = f"127.0.0.1:{free_port()}"
        self.paused = False

    @property
    def serves(self) -> bool:
        """Whether the process runs and is not paused."""
        return self.process.running and not self.paused

    @property
    def peer_address(self) -> str:
        """The address that peers connect to."""
        return f"127.0.0.1:{self.advertised_port}"

    def pause(self) -> None:
        self.process.send(signal.SIGSTOP)
        self.paused = True

    def resume(self) -> None:
        self.process.send(signal.SIGCONT)
        self.paused = False


class Cluster:
    """The node processes of a cluster, by name. Start and stop them with `running`."""

    def __init__(
        self,
        directory: Path,
        options: Sequence[str] = (),
        *,
        cables: CableProcess | None = None,
        pki: Pki | None = None,
    ) -> None:
        """Route peer traffic through `cables`, if given, so that it can be blocked."""
        self.cables = cables
        #: If set, clients and new nodes use TLS and authentication.
        self.pki = pki
        #: The command prefix of new nodes; see `NodeProcess`.
        self.wrapper: tuple[str, ...] = ()
        #: If set, controls the fsyncs of new nodes.
        self.sync_delay: SyncDelay | None = None
        self.nodes: dict[str, ClusterNode] = {}
        self._directory = directory
        self._options = tuple(options)
        self._secret = directory / "secret"

    def __getitem__(self, name: str) -> ClusterNode:
        return self.nodes[name]

    @property
    def servers(self) -> str:
        """The comma-separated client addresses of all nodes, including stopped ones."""
        return ",".join(node.process.address for node in self.nodes.values())

    @property
    def credentials(self) -> dict[str, str]:
        """The `tls` and `token` arguments of `connect`."""
        return {"tls": self.pki.ca, "token": self.pki.token} if self.pki else {}

    def delay_syncs(self, delay: SyncDelay) -> None:
        """Put the fsyncs of all nodes under the control of `delay`. Call before they start."""
        self.sync_delay = delay
        for name, node in self.nodes.items():
            node.process.wrapper += delay.wrapper(name)

    def logs(self) -> list[Path]:
        """Return the log file of every node, including replaced ones."""
        return list(self._directory.glob("*.log"))

    @asynccontextmanager
    async def running(self, founders: Iterable[str] = FOUNDERS) -> AsyncIterator[None]:
        """Start a new cluster, wait until it is ready, and kill all nodes on exit."""
        self._directory.mkdir(parents=True, exist_ok=True)
        self._secret.write_bytes(_SECRET)
        async with trio.open_nursery() as nursery:
            if self.cables is not None:
                await self.cables.run(nursery)
                if self.pki:
                    self.cables.use_tls(self.pki.ca, self.pki.cert, self.pki.key)
            for name in founders:
                await self._add(name)
            first = ",".join(f"{node.name}={node.peer_address}" for node in self.nodes.values())
            for node in self.nodes.values():
                node.process.options = (*self._node_options(node), "--initial-cluster", first)
            try:
                await self.start(*self.nodes)
                yield
            finally:
                with trio.CancelScope(shield=True):
                    await self.kill(*self.nodes)
                nursery.cancel_scope.cancel()

    async def start(self, *names: str) -> None:
        """Start the given nodes concurrently and wait until they are ready."""
        with trio.fail_after(_START_S):
            for name in names:
                await self[name].process.launch()
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(self[name].process.serving)

    async def kill(self, *names: str) -> None:
        """Send SIGKILL to all given nodes, then wait for them to exit."""
        there = [self[name] for name in names if self[name].process.running]
        for node in there:
            node.process.send(signal.SIGKILL)
            node.paused = False
        for node in there:
            await node.process.kill()

    async def replace(self, gone: str, new: str) -> None:
        """Force the removal of node `gone` and add node `new`."""
        await self.kill(gone)
        del self.nodes[gone]
        await self.command("remove", gone, "--force", "--yes")
        node = await self._add(new)
        await self.command("add", f"{new}={node.peer_address}")
        others = [one for one in self.nodes.values() if one.name != new]
        known = ",".join(f"{one.name}={one.peer_address}" for one in others)
        node.process.options = (*self._node_options(node), "--join", known)
        await self.start(new)

    async def command(self, *words: str) -> str:
        """Run a `chronos cluster` subcommand, assert that it succeeds, and return its output."""
        login = ("--tls-ca", self.pki.ca, "--token-file", self.pki.token_file) if self.pki else ()
        done = await chronos("--server", self.servers, *login, "cluster", *words)
        assert done.code == 0, f"chronos cluster {' '.join(words)}: {done.err or done.out}"
        return done.out

    async def leaders(self, topic: str) -> list[str]:
        """Return each partition's leader, or "" where there is none."""
        async with connect(self.servers, timeout=5, **self.credentials) as db:
            return [one.leader for one in await db.cluster.topic(topic)]

    async def level(self, topic: str, *, lagging: bool = False) -> bool:
        """Return whether every partition has a leader and a caught-up replica on every node.

        With `lagging`, it is enough that the replicas are in sync.
        """
        async with connect(self.servers, timeout=5, **self.credentials) as db:
            return all(
                one.leader
                and len(one.copies) == len(self.nodes)
                and all(copy.in_sync and (lagging or not copy.lag_bytes) for copy in one.copies)
                for one in await db.cluster.topic(topic)
            )

    async def _add(self, name: str) -> ClusterNode:
        node = ClusterNode(self._directory, name, forwarded=self.cables is not None)
        node.process.wrapper = self.wrapper
        if self.sync_delay is not None:
            node.process.wrapper += self.sync_delay.wrapper(name)
        self.nodes[name] = node
        if self.cables is not None:
            await self.cables.forward(name, node.advertised_port, node.peer_port)
        return node

    def _node_options(self, node: ClusterNode) -> tuple[str, ...]:
        return (
            *("--node-id", node.name),
            *("--cluster-name", CLUSTER),
            *("--peer-listen", f"127.0.0.1:{node.peer_port}"),
            *("--peer-advertise", node.peer_address),
            *("--cluster-secret-file", str(self._secret)),
            *((*self.pki.options, "--admin-token-file", self.pki.token_file) if self.pki else ()),
            *self._options,
        )
