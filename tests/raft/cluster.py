"""A deterministic simulation of Raft replicas with faulty disks and links.

It continuously checks for one leader per term, equal states at equal indexes, and no lost applied
entries.
"""

import heapq
import random
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any
from zlib import crc32

import msgpack

from chronosdb.raft import (
    Message,
    MetadataFailedError,
    Options,
    Outcome,
    RefusedError,
    Replica,
    Request,
    Result,
)
from tests.raft.fake_storage import MemoryStorage
from tests.raft.single import TICK_S


class SmallBatches(Options):
    """Allows a batch limit that small commands reach, but that no single command exceeds."""

    def __post_init__(self) -> None:
        assert self.batch_bytes > 200, self


class Endpoint:
    """One node's `chronosdb.raft.Transport`."""

    def __init__(self, world: RaftCluster, name: str) -> None:
        self._world = world
        self._name = name

    def send(self, peer: str, message: Message) -> bool:
        return self._world.send(self._name, peer, message)

    def has_capacity(self, peer: str) -> bool:
        return self._world.in_flight[self._name, peer] < 64


class RaftCluster:
    """Simulated nodes, disks and links, all driven by one seed."""

    def __init__(self, seed: int = 1, voters: int = 3, options: Options | None = None) -> None:
        """With `options`, the links are fast. Otherwise the seed chooses both."""
        self.rng = random.Random(seed)
        self.now_s = 0.0
        self.events: list[tuple[float, int, Callable[[], None]]] = []
        self.count = 0
        compact_entries = self.rng.choice([8, 30, 5_000])
        self.options = SmallBatches(compact_entries=compact_entries, batch_bytes=256)
        self.delays_s = self.rng.choice([(0.0005, 0.002), (0.001, 0.15)])
        if options is not None:
            self.options = options
            self.delays_s = (0.0005, 0.002)
        self.disks: dict[str, MemoryStorage] = {}
        self.replicas: dict[str, Replica] = {}
        self.stalled: dict[str, float] = {}
        self.cut: set[tuple[str, str]] = set()
        #: A connection counter per pair. Messages on older connections are lost.
        self.epoch: dict[tuple[str, str], int] = defaultdict(int)
        self.arrival_s: dict[tuple[str, str], float] = defaultdict(float)
        self.in_flight: dict[tuple[str, str], int] = defaultdict(int)
        self.first = tuple(f"n{i}" for i in range(voters))
        self.next_name = voters
        self.seq = 0
        self.outcomes: dict[str, list[Outcome]] = defaultdict(list)
        self.leaders: dict[int, str] = {}
        #: The state at each log position, as a checksum.
        self.states: dict[int, int] = {}
        #: The applied index of each replica instance.
        self.applied: dict[Replica, int] = {}
        #: The highest applied index of each node, across restarts.
        self.reached: dict[str, int] = defaultdict(int)
        self.counts: Counter[str] = Counter()
        self.calm = False
        for name in self.first:
            self.boot(name)

    def at(self, delay_s: float, event: Callable[[], None]) -> None:
        self.count += 1
        heapq.heappush(self.events, (self.now_s + delay_s, self.count, event))

    def run(self, seconds: float) -> None:
        until_s = self.now_s + seconds
        while self.events and self.events[0][0] <= until_s:
            self.now_s, _, event = heapq.heappop(self.events)
            event()
        self.now_s = until_s

    def boot(self, name: str) -> None:
        """Start a node on its existing disk; as a learner unless it is an initial voter."""
        disk = self.disks.setdefault(name, MemoryStorage())
        learner = name not in self.first
        peers = tuple(n for n in self.first if n != name)
        replica = Replica(
            disk,
            "d",
            node_id=name,
            peers=peers,
            learner=learner,
            transport=Endpoint(self, name),
            clock=lambda: self.now_s,
            rng=random.Random(self.rng.random()),
            options=self.options,
        )
        self.replicas[name] = replica
        for other in self.replicas:
            if other != name:
                self.connect(name, other)
                self.connect(other, name)
        self.tick(name, replica)

    def crash(self, name: str) -> None:
        del self.replicas[name]
        self.disks[name] = self.disks[name].after_power_cut()
        for other in list(self.replicas):
            self.disconnect(other, name)
            self.epoch[name, other] += 1

    def lose_power(self, name: str) -> None:
        """Crash a node whose disk hit an injected fault, and schedule its restart."""
        assert self.disks[name].calls >= (self.disks[name]._fail_at or 0) > 0, "unexpected failure"
        self.counts["power lost within a call"] += 1
        self.crash(name)
        self.at(self.rng.uniform(0.1, 2.0), lambda: self.boot_again(name))

    def boot_again(self, name: str) -> None:
        if name not in self.replicas:
            self.boot(name)

    def connect(self, sender: str, peer: str) -> None:
        if (sender, peer) not in self.cut and {sender, peer} <= self.replicas.keys():
            self.epoch[sender, peer] += 1
            self.arrival_s[sender, peer] = 0.0
            self.replicas[sender].connected(peer)

    def disconnect(self, sender: str, peer: str) -> None:
        self.epoch[sender, peer] += 1
        if sender in self.replicas:
            self.replicas[sender].disconnected(peer)

    def send(self, sender: str, peer: str, message: Message) -> bool:
        pair = (sender, peer)
        if pair in self.cut or peer not in self.replicas:
            return False
        arrival_s = max(self.now_s + self.rng.uniform(*self.delays_s), self.arrival_s[pair] + 1e-6)
        self.arrival_s[pair] = arrival_s
        self.in_flight[pair] += 1
        assert self.in_flight[pair] < 10_000 or peer in self.stalled, f"{sender} floods {peer}"
        blob = msgpack.packb(message)
        self.at(arrival_s - self.now_s, partial(self.deliver, pair, self.epoch[pair], blob))
        return True

    def deliver(self, pair: tuple[str, str], epoch: int, blob: bytes) -> None:
        sender, peer = pair
        self.in_flight[pair] -= 1
        replica = self.replicas.get(peer)
        if replica is None or epoch != self.epoch[pair]:
            return
        if self.stalled.get(peer, 0.0) > self.now_s:  # The message waits in the socket.
            self.in_flight[pair] += 1
            later_s = self.stalled[peer] - self.now_s + 1e-9
            self.at(later_s, partial(self.deliver, pair, epoch, blob))
            return
        try:
            replica.deliver(sender, msgpack.unpackb(blob))
            self.check(peer, replica)
            if replica.wants_tick_soon:
                replica.tick()
                self.check(peer, replica)
        except MetadataFailedError:
            self.lose_power(peer)

    def tick(self, name: str, replica: Replica) -> None:
        if self.replicas.get(name) is not replica:
            return
        if self.stalled.get(name, 0.0) <= self.now_s:
            if self.stalled.pop(name, None) is not None:
                replica.resume()
            try:
                replica.tick()
                self.check(name, replica)
            except MetadataFailedError:
                self.lose_power(name)
        self.at(TICK_S, partial(self.tick, name, replica))

    def check(self, name: str, replica: Replica) -> None:
        """Check the invariants that must always hold."""
        if replica.is_leader:
            first = self.leaders.setdefault(replica.term, name)
            assert first == name, f"term {replica.term} has two leaders: {first} and {name}"
        index = replica.applied_index
        self.reached[name] = max(self.reached[name], index)
        end = replica._core._journal.last_index
        assert end >= self.reached[name], f"{name} lost applied entries from index {end + 1}"
        before = self.applied.get(replica, 0)
        assert index >= before, f"{name} went back from entry {before} to {index}"
        if index == before:
            return
        self.applied[replica] = index
        state = crc32(msgpack.packb(replica._state.to_plain()))
        known = self.states.setdefault(index, state)
        assert known == state, f"{name} differs at entry {index}"

    def leader(self) -> tuple[str, Replica]:
        """Return the leader and its name; fail unless there is exactly one."""
        (found,) = [(name, one) for name, one in self.replicas.items() if one.is_leader]
        return found

    def do(self, command: Any, seconds: float = 1) -> Outcome:
        """Submit a command to the leader, and return the outcome that it has after some time."""
        label = f"label {self.seq}"
        self.submit(self.leader()[0], command, label)
        self.run(seconds)
        (outcome,) = self.outcomes[label]
        return outcome

    def submit(self, name: str, command: Any, label: str) -> None:
        self.seq += 1
        request = Request("c", self.seq, int(self.now_s * 1000), command)
        self.resubmit(name, request, label)

    def resubmit(self, name: str, request: Request, label: str) -> None:
        def note(outcome: Outcome) -> None:
            self.outcomes[label].append(outcome)
            sure = isinstance(outcome, Result | RefusedError)
            if not sure and self.replicas and self.rng.random() < 0.5:
                other = self.rng.choice(sorted(self.replicas))
                self.at(0.1, lambda: self.retry(other, request, label))

        self.replicas[name].submit(request, note)

    def retry(self, name: str, request: Request, label: str) -> None:
        if name in self.replicas:
            self.resubmit(name, request, label)
