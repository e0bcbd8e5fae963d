"""Faults that heartbeats do not reveal or that look like a crash, and what each may cost.

The limits (I16, I22, I42) are checked only in runs without other faults. That no two nodes may
deliver from one partition (I9) is checked in all runs.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Final, NamedTuple, final

import trio

from chronosdb.wire.limits import MAX_PAYLOAD_BYTES
from tests.simulation.network import Bottleneck
from tests.simulation.probe import Cost, probing
from tests.simulation.supervisor import Supervisor
from tests.simulation.swarm import PEER_FAULT
from tests.simulation.world import World

#: Long enough for a leader that has given way to get its partition back.
_FAULT_S: Final = 12.0
_PACKET_BYTES: Final = 1400
#: An event of this size is replicated over a peer's second connection.
_LARGE_BYTES: Final = 8000

#: A directed link: (source host, target host).
_Way = tuple[str, str]


class Limits(NamedTuple):
    """The most that a fault may cost; see `Cost`."""

    wait_s: float = inf
    elections: float = inf


#: Faults of one node.
FAULTS: Final = {
    "large packets lost": Limits(wait_s=5),
    "first connection silent": Limits(wait_s=5),
    "second connection silent": Limits(wait_s=5),
    "incoming connection silent": Limits(wait_s=5),
    "firewall": Limits(wait_s=5),
    "firewall inbound": Limits(wait_s=5),
    "firewall outbound": Limits(wait_s=5),
    "firewall to one peer": Limits(wait_s=5, elections=1),
    "killed for 50 ms": Limits(wait_s=0.5),
    "killed for 1 s": Limits(wait_s=0.5),
    "killed for 5 s": Limits(wait_s=0.5),
}
#: All nodes are equally slow, so a change of leader cannot help. On slow links, the largest event
#: takes up to 7 s, and must not be sent twice.
SLOWNESS: Final = {
    "all links slow": Limits(wait_s=10, elections=0),
    "all disks slow": Limits(elections=0),
}
#: A node that acknowledges with `acks="leader"` is replaced only when its heartbeats have stopped.
_HASTY_WAIT_S: Final = 2.5
LIMITS: Final = FAULTS | SLOWNESS


@final
class PeerFaults:
    """Injects one of these faults at a time."""

    def __init__(self, world: World, supervisors: Sequence[Supervisor]) -> None:
        self._world = world
        self._supervisors = supervisors
        self._rng = world.rng("peer faults")

    async def strike(self) -> None:
        """Inject a random fault, and wait for its end."""
        world = self._world
        is_alone = world.swarm.probed and world.swarm.faults.keys() == {PEER_FAULT}
        kind = self._rng.choice(list(LIMITS if is_alone else FAULTS))
        world.trace.fault(kind)
        if not is_alone:
            seconds = min(self._rng.choice((0.5, 2, 5, _FAULT_S)), world.swarm.fault_max_s)
            await self._inject(kind, self._victim(), seconds)
            return
        cost = await self.measure(kind, self._victim)
        world.trace.say(kind, cost)
        if cost.wait_s > max(LIMITS[kind].wait_s, _HASTY_WAIT_S if world.swarm.hasty else 0):
            world.violation(f"I16: a publish waited {cost.wait_s:.2f} s: {kind}")
        if cost.most_elections > LIMITS[kind].elections:
            world.violation(f"I42: a partition had {cost.most_elections} elections: {kind}")

    async def measure(self, kind: str, choose_victim: Callable[[], Supervisor]) -> Cost:
        """Inject a fault into a cluster that is well, and return what it has cost."""
        async with probing(self._world) as probe:
            fault = partial(self._inject, kind, choose_victim(), _FAULT_S)
            if kind == "all links slow":
                return await probe.measure(fault, MAX_PAYLOAD_BYTES, partitions=1)
            return await probe.measure(fault, _LARGE_BYTES)

    def _victim(self) -> Supervisor:
        important = self._world.important()
        leaders = [one for one in self._supervisors if one.computer.name in important]
        return self._rng.choice(leaders or self._supervisors)

    async def _inject(self, kind: str, victim: Supervisor, seconds: float) -> None:
        name = victim.computer.name
        out = [(name, one.computer.name) for one in self._supervisors if one is not victim]
        into = [(other, name) for _, other in out]
        one_peer = self._rng.choice(list(zip(out, into, strict=True)))
        actions: dict[str, Callable[[], Awaitable[None]]] = {
            "large packets lost": lambda: self._lose_large_packets(victim, out + into, seconds),
            "first connection silent": lambda: self._silence(victim, out, 0, seconds),
            "second connection silent": lambda: self._silence(victim, out, 1, seconds),
            "incoming connection silent": lambda: self._silence(victim, into, 0, seconds),
            "firewall": lambda: self._reject(victim, out + into, seconds),
            "firewall inbound": lambda: self._reject(victim, into, seconds),
            "firewall outbound": lambda: self._reject(victim, out, seconds),
            "firewall to one peer": lambda: self._reject(victim, one_peer, seconds),
            "killed for 50 ms": lambda: victim.strike(power=False, down_s=[0.05]),
            "killed for 1 s": lambda: victim.strike(power=False, down_s=[1]),
            "killed for 5 s": lambda: victim.strike(power=False, down_s=[min(5, seconds)]),
            "all links slow": lambda: self._slow_links(seconds),
            "all disks slow": lambda: self._slow_disks(seconds),
        }
        self._world.trace.say(kind, name)
        await actions[kind]()

    async def _lose_large_packets(
        self, victim: Supervisor, ways: Sequence[_Way], seconds: float
    ) -> None:
        with _recorded("cut", [victim]):
            for way in ways:
                self._world.network.limit_packets(*way, _PACKET_BYTES)
            await trio.sleep(seconds)
            for way in ways:
                self._world.network.limit_packets(*way, inf)

    async def _silence(
        self, victim: Supervisor, ways: Sequence[_Way], index: int, seconds: float
    ) -> None:
        """Silence one connection on each way: the oldest, or the one after it."""
        network = self._world.network
        silent = [one for way in ways for one in network.dialled(*way)[index : index + 1]]
        with _recorded("cut", [victim]):
            for connection in silent:
                connection.silence()
            await trio.sleep(seconds)
            for connection in silent:
                connection.retransmit()

    async def _reject(self, victim: Supervisor, ways: Sequence[_Way], seconds: float) -> None:
        with _recorded("cut", [victim]):
            for way in ways:
                self._world.network.reject(*way, True)
            await trio.sleep(seconds)
            for way in ways:
                self._world.network.reject(*way, False)

    async def _slow_links(self, seconds: float) -> None:
        """Limit what each node gets from its peers, so that the largest event takes 4 to 7 s."""
        bytes_per_s = MAX_PAYLOAD_BYTES / self._rng.uniform(4, 7)
        necks = {one.computer.name: Bottleneck(bytes_per_s) for one in self._supervisors}
        links = [
            (target, self._world.network.link(source, target))
            for source in necks
            for target in necks
            if source != target
        ]
        with _recorded("slow", self._supervisors):
            for target, link in links:
                link.bottleneck = necks[target]
            await trio.sleep(seconds)
            for _, link in links:
                link.bottleneck = None

    async def _slow_disks(self, seconds: float) -> None:
        sync_s = self._rng.choice((0.3, 1, 3))
        self._world.trace.say("each fsync takes", sync_s)
        with _recorded("stall", self._supervisors):
            for one in self._supervisors:
                one.computer.sick_until_s = trio.current_time() + seconds
                one.computer.sync_s = sync_s
            await trio.sleep(seconds)
            for one in self._supervisors:
                one.computer.sync_s = 0.0


@contextmanager
def _recorded(what: str, victims: Sequence[Supervisor]) -> Iterator[None]:
    for one in victims:
        one.saw("fault", what=what, on=True)
    yield
    for one in victims:
        one.saw("fault", what=what, on=False)
