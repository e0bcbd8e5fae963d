"""A small model of replication: leaders, followers, fencing, elections and ISR changes.

Logs are lists of (epoch, number). Messages are delivered or lost instantly, and synced records
survive power cuts. The rules come from the product (`quorum.py`, `epochs.py`), and each can be
disabled to show that it is needed. Nodes may share machines, and some may run 0.6.0, which counts
only nodes.
"""

from dataclasses import dataclass, field
from typing import Final

from chronosdb.node.controller.election_rules import ReplicaPosition, winner
from chronosdb.node.partition.views.epochs import EpochHistory, Extent, common_prefix_end
from chronosdb.node.replication.quorum import grown, quorum, shrunk, watermark
from chronosdb.raft.machine.by_machine import SEPARATE, by_machine, machine_count
from chronosdb.testing.random_source import Random

Entry = tuple[int, int]

#: The safety rules; `Model(broken=…)` disables one.
RULES: Final = (
    "followers reject older epochs once they are fenced",
    "an election intersects every quorum",
    "the longest log of the newest epoch wins",
    "a leader counts what is synced, not what is written",
    "a leader counts only with a record of its own epoch",
    "both ISRs count while a change of it is undecided",
    "no replica leaves the ISR unless the rest has what is committed",
    "no replica joins the ISR before it has what is committed",
    "a follower cuts back what its leader does not have",
    "an election leaves the ISR as it was",
)
#: The rules that matter only if nodes share machines.
MACHINE_RULES: Final = (
    "a commit needs a majority of the machines",
    "a commit needs a majority of the nodes too",
    "the ISR keeps two machines",
)


class Lost(AssertionError):
    """A record that was committed is not in the log of a later leader."""


class OnOneDisk(AssertionError):
    """A record was committed although the loss of one machine would lose it."""


@dataclass
class Node:
    """One replica."""

    name: str
    log: list[Entry] = field(default_factory=list)
    synced: int = 0
    #: Leaders of epochs below this are refused.
    floor: int = 0
    #: As a leader: its epoch (0: it does not lead), what it knows of others, the two ISRs, its HW.
    epoch: int = 0
    matches: dict[str, int] = field(default_factory=dict)
    isr: tuple[str, ...] = ()
    version: int = 0
    proposed: tuple[str, ...] | None = None
    begin: int = 0
    high: int = 0


class Model:
    """A partition's replicas and metadata, driven by random steps."""

    def __init__(self, names: str, random: Random, *, broken: str = "") -> None:
        assert broken in {"", *RULES, *MACHINE_RULES}
        self.random = random
        self.broken = broken
        self.nodes = {name: Node(name) for name in names}
        self.names = tuple(names)
        self.isr: tuple[str, ...] = tuple(names)
        self.epoch = 0
        self.version = 0
        #: Proposals that may still be decided: (version they change, ISR).
        self.proposals: list[tuple[int, tuple[str, ...]]] = []
        #: Everything that any leader ever counted as committed.
        self.committed: list[Entry] = []
        self.counter = 0
        #: Leaders come and go before they get anything done.
        self.restless = random.random() < 0.3

    def keeps(self, rule: str) -> bool:
        assert rule in {*RULES, *MACHINE_RULES}
        return rule != self.broken

    def step(self) -> None:
        """Perform one random action."""
        actions = [self.elect, self.crash, self.propose, self.decide]
        if self.restless:
            actions = [*[self.elect] * 3, self.send, self.sync, self.write]
        else:
            actions += [*[self.write] * 3, *[self.send] * 6, *[self.sync] * 3]
        self.random.choice(actions)()

    # The metadata.

    def elect(self) -> None:
        heard = [n for n in self.isr if self.random.random() < 0.6]
        needed = len(self.isr) - quorum(len(self.isr)) + 1
        if not self.keeps("an election intersects every quorum"):
            needed = 1
        epoch = self.epoch + 1
        for name in heard:
            self._see(self.nodes[name], epoch)
        if len(heard) < needed:
            return
        if (elected := self._winner(heard)) is None:
            return
        self.epoch = epoch
        self.version += 1
        if not self.keeps("an election leaves the ISR as it was"):
            self.isr = tuple(heard)
        self._lead(self.nodes[elected])

    def _winner(self, heard: list[str]) -> str | None:
        anyone = self.random.choice(heard)
        if not self.keeps("the longest log of the newest epoch wins"):
            return anyone
        return max(heard, key=lambda name: self._position(self.nodes[name]))

    def decide(self) -> None:
        """Apply a pending ISR proposal, unless it is stale."""
        if self.proposals:
            i = self.random.randint(0, len(self.proposals) - 1)
            version, isr = self.proposals.pop(i)
            if version == self.version:
                self.isr = isr
                self.version += 1

    def _position(self, node: Node) -> tuple[int, int]:
        log = node.log[: node.synced]
        return (log[-1][0] if log else 0, len(log))

    # A leader.

    def _lead(self, node: Node) -> None:
        lost = [entry for entry in self.committed if entry not in node.log]
        if lost:
            raise Lost(f"{node.name} leads epoch {self.epoch} without {lost}")
        node.epoch = self.epoch
        node.floor = max(node.floor, self.epoch)
        node.isr = self.isr
        node.version = self.version
        node.proposed = None
        node.matches = {}
        node.begin = len(node.log)
        node.high = 0
        self._append(node)

    def _append(self, node: Node) -> None:
        self.counter += 1
        node.log.append((node.epoch, self.counter))

    def write(self) -> None:
        for node in self._leaders():
            self._append(node)

    def sync(self) -> None:
        node = self.nodes[self.random.choice(self.names)]
        node.synced = len(node.log)
        if node.epoch:
            self._count(node)

    def _count(self, node: Node) -> None:
        written = not self.keeps("a leader counts what is synced, not what is written")
        node.matches[node.name] = len(node.log) if written else node.synced
        isrs = [node.isr]
        if node.proposed and self.keeps("both ISRs count while a change of it is undecided"):
            isrs.append(node.proposed)
        elif node.proposed:
            isrs = [node.proposed]
        reached = self._watermark(node, isrs)
        own = self.keeps("a leader counts only with a record of its own epoch")
        if reached > node.high and (reached > node.begin or not own):
            for entry in node.log[node.high : reached]:
                if entry not in self.committed:
                    self._commit(entry)
            node.high = reached

    def _watermark(self, node: Node, isrs: list[tuple[str, ...]]) -> int:
        return watermark(isrs, node.matches, node.name)

    def _commit(self, entry: Entry) -> None:
        self.committed.append(entry)

    def _shrunk(self, node: Node, out: str, matches: dict[str, int], high: int) -> tuple[str, ...]:
        return shrunk(node.isr, [out], matches, high, 1)

    def _grown(self, node: Node, matches: dict[str, int], high: int) -> tuple[str, ...]:
        return grown(node.isr, self.names, self.names, matches, high)

    def propose(self) -> None:
        for node in self._leaders():
            if node.version != self.version and self.random.random() < 0.7:
                # The leader learns of the current metadata.
                if self.epoch == node.epoch:
                    node.isr = self.isr
                    node.version = self.version
                    node.proposed = None
                continue
            high = max(node.high, node.begin)
            others = [name for name in node.isr if name != node.name]
            matches = node.matches
            if self.random.random() < 0.5 and others:
                if not self.keeps(
                    "no replica leaves the ISR unless the rest has what is committed"
                ):
                    matches = dict.fromkeys(self.names, len(node.log))
                wanted = self._shrunk(node, self.random.choice(others), matches, high)
            else:
                if not self.keeps("no replica joins the ISR before it has what is committed"):
                    matches = dict.fromkeys(self.names, len(node.log))
                wanted = self._grown(node, matches, high)
            wanted = node.proposed or wanted
            if wanted != node.isr:
                node.proposed = wanted
                self.proposals.append((node.version, wanted))

    # Followers.

    def send(self) -> None:
        """Replicate a few records to a follower. The response may be lost."""
        leaders = self._leaders()
        if not leaders:
            return
        leader = self.random.choice(leaders)
        others = [name for name in self.names if name != leader.name]
        follower = self.nodes[self.random.choice(others)]
        if leader.epoch < follower.floor and self.keeps(
            "followers reject older epochs once they are fenced"
        ):
            self._depose(leader)
            return
        self._see(follower, leader.epoch)
        lsn = common_prefix_end(_extent(leader.log), _extent(follower.log))
        assert lsn is not None
        if self.keeps("a follower cuts back what its leader does not have"):
            follower.log = follower.log[:lsn]
        count = self.random.randint(0, 3)
        follower.log[lsn : lsn + count] = leader.log[lsn : lsn + count]
        follower.synced = len(follower.log)
        if self.random.random() < 0.8:
            known = leader.matches.get(follower.name, 0)
            leader.matches[follower.name] = max(known, min(lsn + count, len(leader.log)))
            self._count(leader)

    def _see(self, node: Node, epoch: int) -> None:
        node.floor = max(node.floor, epoch)
        if node.epoch < epoch and self.keeps("followers reject older epochs once they are fenced"):
            self._depose(node)
        node.synced = max(node.synced, 0)

    def _depose(self, node: Node) -> None:
        node.epoch = 0
        node.synced = len(node.log)

    def crash(self) -> None:
        """Cut a node's power, losing a random part of its unsynced records."""
        node = self.nodes[self.random.choice(self.names)]
        del node.log[self.random.randint(node.synced, len(node.log)) :]
        node.synced = len(node.log)
        node.epoch = 0

    def _leaders(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.epoch]


class MachineModel(Model):
    """Replicas with `min_insync` 2. Those whose names differ only in case share a machine.

    The nodes in `older` count only nodes, as leaders and as the controller.
    """

    def __init__(self, names: str, random: Random, older: str, *, broken: str = "") -> None:
        super().__init__(names, random, broken=broken)
        self.machine_of = {name: name.lower() for name in names}
        self.older = older

    def _known_to(self, name: str):
        return SEPARATE if name in self.older else self.machine_of

    def _winner(self, heard: list[str]) -> str | None:
        positions = {name: ReplicaPosition(*self._position(self.nodes[name])) for name in heard}
        controller = self.random.choice(self.names)
        fit = [name for name in heard if self.random.random() < 0.8]
        return winner(self.isr, positions, fit, self._known_to(controller))

    def _watermark(self, node: Node, isrs: list[tuple[str, ...]]) -> int:
        if not self.keeps("a commit needs a majority of the machines"):
            return watermark(isrs, node.matches, node.name)
        if not self.keeps("a commit needs a majority of the nodes too"):
            machines = by_machine(node.matches, self.machine_of)
            ends = {one: max(map(node.matches.get, names)) for one, names in machines.items()}
            reduced = [list(by_machine(isr, self.machine_of)) for isr in isrs]
            return min(node.synced, watermark(reduced, ends, self.machine_of[node.name]))
        return watermark(isrs, node.matches, node.name, self._known_to(node.name))

    def _commit(self, entry: Entry) -> None:
        super()._commit(entry)
        holders = [name for name, node in self.nodes.items() if entry in node.log[: node.synced]]
        if not self.older and machine_count(holders, self.machine_of) < 2:
            raise OnOneDisk(f"only {holders} have {entry}")

    def _shrunk(self, node: Node, out: str, matches: dict[str, int], high: int) -> tuple[str, ...]:
        known = self._known_to(node.name)
        fewest = 2 if self.keeps("the ISR keeps two machines") else 1
        return shrunk(node.isr, [out], matches, high, 2, machine_of=known, min_machines=fewest)

    def _grown(self, node: Node, matches: dict[str, int], high: int) -> tuple[str, ...]:
        known = self._known_to(node.name)
        return grown(node.isr, self.names, self.names, matches, high, machine_of=known)


def _extent(log: list[Entry]) -> Extent:
    history = EpochHistory()
    for lsn, (epoch, _) in enumerate(log):
        if epoch > history.last:
            history.note(epoch, lsn)
    return Extent(0, len(log), history.epoch_starts)


def run(seed: int, steps: int, *, broken: str = "") -> Model:
    """Run a seeded model for `steps` steps. Raises Lost."""
    random = Random(seed)
    model = Model(random.choice(["ab", "abc", "abc", "abcd", "abcde"]), random, broken=broken)
    model.elect()
    for _ in range(steps):
        model.step()
    return model


def run_on_machines(seed: int, steps: int, *, broken: str = "") -> Model:
    """Run a seeded model whose nodes share machines. Raises Lost or OnOneDisk."""
    random = Random(seed)
    names = random.choice(["aAb", "aAbc", "aAbc", "aAbBc", "aAbBcC"])
    older = "".join(name for name in names if seed % 2 and random.random() < 0.5)
    model = MachineModel(names, random, older, broken=broken)
    model.elect()
    for _ in range(steps):
        model.step()
    return model
