"""Seeded fault injection for Raft: partitions, power cuts, stalls and voter changes.

    python -m tests.raft.chaos --seeds 1000

`world.py` checks invariants continuously. After healing, all voters must agree, with every
acknowledged command applied and no refused one.
"""

import argparse
import sys
from collections import Counter

from rich.progress import track

from chronosdb.raft import (
    ChangeVoters,
    CreateTopic,
    RefusedError,
    Replica,
    Result,
)
from tests.raft.cluster import RaftCluster

SECONDS = 60.0
TOPICS_MAX = 150
VOTERS_MAX = 5


class Nemesis:
    """Generates load and injects random faults."""

    def __init__(self, world: RaftCluster) -> None:
        self.world = world
        #: In half of the runs, voter changes arrive faster than they can commit.
        self.is_rapid = world.rng.random() < 0.5
        self.faults = [
            (6, self.cut_one_way),
            (6, self.cut_off),
            (10, self.heal),
            (8, self.crash_one),
            (1, self.crash_all),
            (8, self.cut_power),
            (4, self.stall),
            (4, self.reset),
            (60 if self.is_rapid else 10, self.change_voters),
            (4, self.transfer),
            (3, self.join),
        ]

    def load(self) -> None:
        world = self.world
        if world.calm:
            return
        leader = self._leader()
        name = world.rng.choice(sorted(world.replicas)) if world.replicas else None
        if leader is not None and world.rng.random() < 0.7:
            name = leader[0]
        if name is not None and len(world.outcomes) < TOPICS_MAX:
            label = f"t{world.seq + 1}"
            world.submit(name, CreateTopic(label, 1), label)
        world.at(world.rng.uniform(0.02, 0.4), self.load)

    def inject(self) -> None:
        world = self.world
        if world.calm:
            return
        weights, faults = zip(*self.faults, strict=True)
        fault = world.rng.choices(faults, weights)[0]
        if fault():
            world.counts[fault.__name__] += 1
        world.at(world.rng.uniform(0.02, 0.3 if self.is_rapid else 2.0), self.inject)

    def cut_one_way(self) -> bool:
        a, b = self.world.rng.sample(sorted(self.world.disks), 2)
        self.cut(a, b)
        return True

    def cut_off(self) -> bool:
        one = self.world.rng.choice(sorted(self.world.disks))
        for other in self.world.disks:
            if other != one:
                self.cut(one, other)
                self.cut(other, one)
        return True

    def cut(self, a: str, b: str) -> None:
        self.world.cut.add((a, b))
        self.world.disconnect(a, b)

    def heal(self) -> bool:
        world = self.world
        cut = sorted(world.cut)
        world.cut = set()
        for pair in cut:
            world.connect(*pair)
        return bool(cut)

    def crash_one(self) -> bool:
        world = self.world
        if not world.replicas:
            return False
        self.crash(world.rng.choice(sorted(world.replicas)), world.rng.uniform(0.1, 4.0))
        return True

    def crash_all(self) -> bool:
        for name in sorted(self.world.replicas):
            self.crash(name, self.world.rng.uniform(0.1, 2.0))
        return True

    def crash(self, name: str, down_s: float) -> None:
        world = self.world
        world.crash(name)
        world.at(down_s, lambda: world.boot_again(name))

    def cut_power(self) -> bool:
        """Schedule a power cut with a torn write on some nodes."""
        world = self.world
        for name in sorted(world.replicas):
            if world.rng.random() < 0.5:
                disk = world.disks[name]
                disk._fail_at = disk.calls + world.rng.randrange(1, 8)
                disk._landed = world.rng.randrange(0, 60)
        return True

    def stall(self) -> bool:
        world = self.world
        for name in sorted(world.replicas):
            if world.rng.random() < 0.5:
                world.stalled[name] = world.now_s + world.rng.uniform(0.5, 4.0)
        return True

    def reset(self) -> bool:
        a, b = self.world.rng.sample(sorted(self.world.disks), 2)
        self.world.disconnect(a, b)
        self.world.connect(a, b)
        return True

    def _leader(self) -> tuple[str, Replica] | None:
        leaders = [(n, r) for n, r in sorted(self.world.replicas.items()) if r.is_leader]
        return self.world.rng.choice(leaders) if leaders else None

    def change_voters(self) -> bool:
        found = self._leader()
        if found is None:
            return False
        name, leader = found
        rng = self.world.rng
        voters = leader.voters
        if leader.voters_base == 0:
            change = voters
        elif rng.random() < 0.5 and len(voters) < VOTERS_MAX:
            change = (*voters, rng.choice(sorted(self.world.disks)))
        elif len(voters) > 1:
            gone = rng.choice(voters)
            change = tuple(one for one in voters if one != gone)
        else:
            return False
        command = ChangeVoters(tuple(sorted(set(change))), leader.voters_base)
        self.world.submit(name, command, "voters")
        return True

    def transfer(self) -> bool:
        found = self._leader()
        if found is None:
            return False
        try:
            found[1].transfer(self.world.rng.choice(sorted(self.world.disks)))
        except RefusedError:
            return False
        return True

    def join(self) -> bool:
        world = self.world
        if len(world.disks) >= VOTERS_MAX + 1 or not world.replicas:
            return False
        name = f"n{world.next_name}"
        world.next_name += 1
        world.boot(name)
        return True


def run(seed: int, voters: int = 3) -> RaftCluster:
    """Simulate one cluster; raise AssertionError if an invariant is violated."""
    world = RaftCluster(seed, voters)
    nemesis = Nemesis(world)
    world.at(0.5, nemesis.load)
    world.at(2.0, nemesis.inject)
    world.run(SECONDS)
    world.calm = True
    nemesis.heal()
    for disk in world.disks.values():
        disk._fail_at = None
    for name in sorted(world.disks.keys() - world.replicas.keys()):
        world.boot(name)
    world.run(40.0)
    _check(world)
    return world


def _check(world: RaftCluster) -> None:
    leaders = [r for r in world.replicas.values() if r.is_leader]
    assert len(leaders) == 1, f"{len(leaders)} leaders after everything was healed"
    (leader,) = leaders
    for name, replica in sorted(world.replicas.items()):
        if name in leader.voters:
            assert replica.view == leader.view, f"{name} has not caught up"
    topics = set(leader.view.topics)
    for label, outcomes in world.outcomes.items():
        if any(isinstance(o, Result) and o.created for o in outcomes):
            assert label in topics, f"{label} was acknowledged and is lost"
        elif all(isinstance(o, RefusedError) for o in outcomes):
            assert label not in topics, f"{label} was refused but applied"


def main() -> int:
    """Run many seeds and print a summary."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--first", type=int, default=0)
    arguments = parser.parse_args()
    counts: Counter[str] = Counter()
    failed: dict[int, str] = {}
    for seed in track(range(arguments.first, arguments.first + arguments.seeds), "runs"):
        try:
            world = run(seed, voters=3 if seed % 2 else 5)
        except Exception as error:  # noqa: BLE001 - reported in the summary
            failed[seed] = f"{type(error).__name__}: {error}"
        else:
            counts += world.counts
            counts["acknowledged"] += sum(
                any(isinstance(o, Result) for o in found) for found in world.outcomes.values()
            )
            counts["changes of voters"] += sum(
                isinstance(o, Result) and o.ok for o in world.outcomes.get("voters", [])
            )
            counts["terms"] += len(world.leaders)
    sys.stdout.write(f"{arguments.seeds} runs, {len(failed)} failed; {dict(counts)}\n")
    for seed, why in failed.items():
        sys.stdout.write(f"  seed {seed}: {why}\n")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
