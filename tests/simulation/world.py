"""The shared state of a simulation run: hosts, network and history."""

import io
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, Final, final

import anyio.abc
import trio

from chronosdb.client import Client, connect
from chronosdb.client.runtime.seams import Seams
from chronosdb.node.configuration.config import Address
from chronosdb.node.configuration.origins import ORIGINS
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.raft import ClusterView
from chronosdb.testing.memory_disk import Inode
from chronosdb.testing.network import AnyioStream
from chronosdb.testing.random_source import Random
from chronosdb.wire.errors import ChronosError
from tests.proof.recorded import Recorded
from tests.simulation.computer import Computer, RepairRegion
from tests.simulation.durability import DurabilityRecorder, Promised, lost
from tests.simulation.leaping_clock import LeapingClock
from tests.simulation.network import Network
from tests.simulation.swarm import Swarm
from tests.simulation.trace import Trace
from tests.support.webhooks import ALLOW

#: The initial wall time, in 2030.
START_MS: Final = 1_900_000_000_000
TOPIC: Final = "t"

_CLIENT_PORT: Final = 9000
_PEER_PORT: Final = 9001
KAFKA_PORT: Final = 9092
#: The maximum clock error of a cluster node without faults.
_SYNCHRONIZED_MS: Final = 5


@final
class World:
    """The hosts, network, history and random sources of one run."""

    def __init__(
        self, seed: int, swarm: Swarm, clock: LeapingClock, trace: Trace, nursery: trio.Nursery
    ) -> None:
        self.seed = seed
        self.swarm = swarm
        self.trace = trace
        self.network = Network(trace, self.rng("network"), short_reads=swarm.short_reads)
        self._clock = clock
        self._clock_rng = self.rng("clocks")
        self._around = RepairRegion(
            nursery, clock, trace, self.network, swarm.disk_s, self.rng("disk"), swarm.cpu_load
        )
        self._numbers = count(1)
        self._founders = [self.next_name() for _ in range(swarm.nodes)]
        #: The hosts of the current nodes.
        self.computers = [self._computer(name, self._founders) for name in self._founders]
        #: The number of disks that must hold every acknowledged or delivered event.
        self.copies = swarm.copies
        #: The node whose disk has lost synced data, if any.
        self.bad_disk = ""
        self.history = io.BytesIO()
        self.recorder = DurabilityRecorder(
            TOPIC, self.history, lambda: round(clock.current_time() * 1e9), lambda: self.now_ms
        )
        #: Set when the fault phase ends. Consumers then ack everything and publishers finish.
        self.calm = trio.Event()
        #: The latest near-term due time. All other events are due days later.
        self.soon_until_ms = START_MS
        #: Descriptions of the violations found so far.
        self.violations: list[str] = []

    @property
    def is_cluster(self) -> bool:
        return self.swarm.nodes > 1

    @property
    def now_ms(self) -> int:
        """The history's wall time: a standalone node's clock, or else true time."""
        if not (self.is_cluster or self.swarm.mishaps):
            return self.computers[0].now_ms
        return START_MS + int(self._clock.current_time() * 1000)

    def apart(self, computer: Computer) -> dict[str, int]:
        """Return a cluster node's clock offset as fields of a "clock" observation."""
        return {"offset_ms": computer.now_ms - self.now_ms} if self.is_cluster else {}

    def error_ms(self, computer: Computer) -> int:
        """Return the step that resynchronizes a host's clock; 0 for a standalone node."""
        if not self.is_cluster:
            return 0
        right_ms = self.now_ms + self._clock_rng.randint(-_SYNCHRONIZED_MS, _SYNCHRONIZED_MS)
        return right_ms - computer.now_ms

    def metadata(self) -> list[Metadata]:
        """Return the metadata service of each running node."""
        nodes = [one.node for one in self.computers if one.serves]
        return [node.mode.metadata for node in nodes if node is not None and node.mode is not None]

    def metadata_view(self) -> ClusterView | None:
        """Return the newest metadata view of any running node."""
        views = [metadata.view for metadata in self.metadata()]
        return max(views, key=lambda view: view.version, default=None)

    def important(self) -> list[str]:
        """Return the partition leaders and the Raft leader."""
        names: set[str] = set()
        for metadata in self.metadata():
            names.add(metadata.leader or "")
            names.update(*(topic.leaders for topic in metadata.view.topics.values()))
        return [one.name for one in self.computers if one.name in names]

    def rng(self, name: str) -> Random:
        """Return an independent random generator, derived from the seed and `name`."""
        return Random(f"{self.seed} {name}")

    def soon(self, ahead_ms: int) -> int:
        """Return a due time `ahead_ms` from now, and make the run wait for it at the end."""
        due_ms = self.now_ms + ahead_ms
        self.soon_until_ms = max(self.soon_until_ms, due_ms)
        return due_ms

    def forget_clock(self, computer: Computer) -> None:
        """Extend the final wait to cover retries and occurrences scheduled by a fast clock."""
        self.soon_until_ms = max(self.soon_until_ms, computer.now_ms + self.swarm.lead_ms)

    def check_survival(self, promised: Promised | None = None, *, synced: bool = True) -> None:
        """Check that acknowledged and delivered events would survive a worst-case power cut.

        If `synced` is false, data in the page cache also counts as stored. `promised` limits the
        check to an earlier snapshot of the events.
        """
        disks = [computer.disk for computer in self.computers]
        left = [
            disk.copy() if synced else disk.survivor(range(disk.pending_names), _as_cached)
            for disk in disks
        ]
        for text in lost(promised or self.recorder.promised(), left, copies=self.copies):
            self.violation(text)

    def violation(self, text: str) -> None:
        """Record and log a violation."""
        self.violations.append(text)
        self.trace.say("VIOLATION", text)

    @asynccontextmanager
    async def connected(self, machine: str, timeout_s: float = 10.0) -> AsyncIterator[Recorded]:
        """Connect a recording client from host `machine`, retrying until a node accepts."""
        rng = self.rng(f"{machine} {self.recorder.lines}")
        seams = Seams(
            now_ms=lambda: self.now_ms,
            random_bytes=rng.randbytes,
            unit=rng.random,
            process=lambda: ("host", 1),
        )

        async def dial(host: str, port: int) -> anyio.abc.ByteStream:
            return AnyioStream(await self.network.dial(machine, host, port))

        while True:
            dialling = connect(
                ",".join(f"{one.name}:{_CLIENT_PORT}" for one in self.computers),
                timeout=timeout_s,
                client_name=machine,
                stream_factory=dial,
                seams=seams,
            )
            try:
                client: Client = await dialling.__aenter__()
            except ChronosError:
                await trio.sleep(0.2)
            else:
                break
        try:
            yield Recorded(client, self.recorder, machine)
        finally:
            await dialling.__aexit__(None, None, None)

    @property
    def syncs_later(self) -> bool:
        """Whether events are acked before they are synced."""
        return bool(self.swarm.settings["fsync"] == "periodic")

    def next_name(self) -> str:
        """Return an unused node name."""
        return f"node-{next(self._numbers)}"

    def peer_address(self, name: str) -> str:
        """Return the address of a node's peer port."""
        return str(Address(name, _PEER_PORT))

    def add_computer(self, name: str, *, without: str) -> Computer:
        """Add a host whose node joins through all current nodes except `without`."""
        others = [one.name for one in self.computers if one.name != without]
        self.computers.append(self._computer(name, others))
        return self.computers[-1]

    def _computer(self, name: str, others: Sequence[str]) -> Computer:
        rng = self._clock_rng
        most_ms = _SYNCHRONIZED_MS
        apart_ms = rng.randint(-most_ms, most_ms) if self.is_cluster else 0
        own = {**ALLOW, "erasure_delay_ms": 500} if self.swarm.keys else {}
        if self.swarm.entrances:
            own |= {
                **ALLOW,
                "webhook_allow": ORIGINS.read("http://*.example:*"),
                "kafka_listen": Address("127.0.0.1", KAFKA_PORT),
                "kafka_advertise": Address(name, KAFKA_PORT),
            }
        return Computer(
            self._around,
            {**self.swarm.settings, **own, **self._place_of(name, others)},
            name=name,
            start_ms=START_MS + int(self._clock.current_time() * 1000) + apart_ms,
            random=self.rng(name),
        )

    def _place_of(self, name: str, others: Sequence[str]) -> dict[str, Any]:
        """Return the cluster settings of a founding or joining node."""
        if not self.is_cluster:
            return {}
        return {
            "cluster_name": "simulated",
            "node_id": name,
            "advertise": Address(name, _CLIENT_PORT),
            "peer_advertise": Address(name, _PEER_PORT),
            "initial_cluster" if name in others else "join": tuple(
                (one, Address(one, _PEER_PORT)) for one in others
            ),
        }


def _as_cached(inode: Inode) -> bytearray:
    return inode.cached
