"""Load a real three-node cluster while nodes are killed, paused, partitioned or replaced.

    python -m tests.process.cluster_load --minutes 30 --rate 5000 --seed 1

The topic has three replicas and quorum acks, and is consumed by an ordered and a shared group. Once
all replicas have caught up, the nodes are killed and the history and logs are checked. The seed
fixes the workload and the faults, but not the timing.
"""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Final

import click
import trio
from rich.console import Console

from chronosdb.client import ChronosError
from chronosdb.node.runtime.gc_tuning import collect_rarely
from chronosdb.wal import OsDisk
from tests.process.cluster_faults import EVERY_S, Nemesis, NodeGauges, Probe
from tests.process.cluster_nodes import Cluster
from tests.process.cluster_traces import record_traces
from tests.process.harness import now_ms
from tests.process.load_display import progress, report_progress, workplace
from tests.process.mixed_faults import HEALED_MS
from tests.process.mixed_load import OPTIONS, SETTINGS, lag, steps
from tests.process.mixed_members import ordered, shared
from tests.process.mixed_work import Changer, Publisher, Repeater
from tests.process.mixed_world import ORDERED, PARTITIONS, SHARED, TOPIC, World
from tests.process.proxy_process import CableProcess
from tests.proof.checker import Verdict, check
from tests.proof.dump_cluster import Holder, dump_cluster
from tests.proof.history import Recorder, read_history, recording
from tests.proof.recorded import Recorded
from tests.proof.screen import print_verdict
from tests.support.pki import Pki

GROUPS: Final = (ORDERED, SHARED)
#: The size of the ordered group.
MEMBERS: Final = 2
#: The minimum throughput of a shared group member, allowing for its deliberate delays.
_SHARED_EVENTS_PER_S: Final = 3000
#: A member's batch size in seconds of load, and its minimum in events.
_BATCH_S: Final = 0.2
_BATCH_MIN: Final = 300
#: A cap on the rate of tiny publishes, each of which costs as much as a batch.
_SINGLES_PER_S: Final = 50.0
NODE_OPTIONS: Final = (*OPTIONS, "--segment-bytes", "32MB")
_HORIZON_S_MIN: Final = 4.0
_HORIZON_S_MAX: Final = 30.0
_DRAIN_S: Final = 300.0
_POLL_INTERVAL_S: Final = 0.3


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a cluster load run."""

    seconds: float
    seed: int
    #: The target number of events published per second.
    rate: float
    #: The interval between faults.
    every_s: float = EVERY_S
    #: The number of nodes to wipe and replace.
    replacements: int = 2
    #: A publish must succeed within this time after a fault ends.
    healed_ms: int = HEALED_MS
    #: Whether the cluster uses TLS and authentication.
    secure: bool = False

    @property
    def horizon_ms(self) -> int:
        """The maximum delay until an ordinary event is due."""
        return round(1000 * max(_HORIZON_S_MIN, min(_HORIZON_S_MAX, self.seconds / 2)))

    @property
    def sharers(self) -> int:
        """The number of shared group members needed to keep up with the load."""
        return max(2, math.ceil(self.rate / _SHARED_EVENTS_PER_S))


@dataclass(frozen=True, slots=True)
class Result:
    """The statistics and checker results of a cluster load run."""

    plan: Plan
    seconds: float
    counts: dict[str, int]
    #: The median seconds, maximum seconds and count of outages, by fault kind.
    outages: dict[str, tuple[float, float, int]]
    memory_mib: dict[str, int]
    disk_mib: int
    history_lines: int
    checker_seconds: float
    judged: dict[str, dict[str, int]]
    broken: dict[str, int]

    @property
    def kept(self) -> bool:
        """Whether there were no violations."""
        return not self.broken


class ClusterLoad:
    """A cluster with its workload and fault injection."""

    def __init__(self, directory: Path, plan: Plan, recorder: Recorder) -> None:
        pki = Pki(directory / "pki") if plan.secure else None
        self.cluster = Cluster(directory / "nodes", NODE_OPTIONS, cables=CableProcess(), pki=pki)
        self.world = World(
            lambda: self.cluster.servers,
            recorder,
            plan.seed,
            horizon_ms=plan.horizon_ms,
            groups=GROUPS,
            credentials=self.cluster.credentials,
            hand=max(_BATCH_MIN, round(plan.rate * _BATCH_S)),
        )
        self.gauges = NodeGauges()
        self.pulse = Probe(self.world)
        self._plan = plan

    async def run(self, tell: Callable[[World, float], None]) -> None:
        """Run the load, drain the groups, and kill the nodes once all replicas catch up."""
        world, recorder = self.world, self.world.recorder
        recorder.saw("settings", SETTINGS)
        async with self.cluster.running():
            async with world.client("admin") as db:
                await db.create_topic(TOPIC, PARTITIONS, replication=3)
            async with trio.open_nursery() as nursery:
                for number in range(MEMBERS):
                    nursery.start_soon(ordered, world, number)
                for number in range(self._plan.sharers):
                    nursery.start_soon(shared, world, number)
                nursery.start_soon(self.gauges.run, self.cluster)
                nursery.start_soon(report_progress, world, tell)
                await self._work()
                with trio.fail_after(_DRAIN_S):
                    await self._drain()
                nursery.cancel_scope.cancel()
            await self.cluster.kill(*self.cluster.nodes)
            recorder.saw("crash", {"how": "kill -9"})

    def directories(self) -> dict[str, Holder]:
        """Return the data directories of the current cluster members."""
        nodes = self.cluster.nodes.values()
        return {node.name: Holder(OsDisk(), str(node.process.data_dir)) for node in nodes}

    async def disturb(self) -> None:
        """Inject the faults. The load ends when this returns."""
        plan = self._plan
        strikes = max(1, math.floor(plan.seconds / plan.every_s))
        nemesis = Nemesis(self.world, self.cluster, self.pulse, plan.healed_ms)
        await nemesis.run(strikes, plan.every_s, plan.replacements)

    async def _work(self) -> None:
        world, plan = self.world, self._plan
        hasty, singles = plan.rate * 0.15, min(plan.rate * 0.05, _SINGLES_PER_S)
        batches = plan.rate - hasty - singles
        async with trio.open_nursery() as workers:
            for publisher, timeout_s in (
                (Publisher(world, "batches", batches, max(2, round(batches / 2))), 30.0),
                (Publisher(world, "hasty", hasty, max(2, round(hasty / 6))), 0.5),
                (Publisher(world, "singles", singles, 5), 30.0),
            ):
                workers.start_soon(steps, world, publisher.step, publisher.name, timeout_s)
            for worker in (Repeater(world), Changer(world)):
                workers.start_soon(steps, world, worker.step, type(worker).__name__.lower(), 30.0)
            workers.start_soon(self.pulse.run)
            await self.disturb()
            world.finishing.set()

    async def _drain(self) -> None:
        """Wait until both groups have settled all due events and all replicas have caught up."""
        recorder = self.world.recorder
        async with self.world.client("drain") as db:
            horizon_ms = now_ms() + self._plan.horizon_ms + 1000
            for done in (partial(self._settled, db, horizon_ms), self._level):
                while not await done():  # noqa: ASYNC110 - polling
                    await trio.sleep(_POLL_INTERVAL_S)
        recorder.saw("drained", {"topic": TOPIC, "groups": list(GROUPS)})
        recorder.saw("level", {"topic": TOPIC})

    async def _settled(self, db: Recorded, horizon_ms: int) -> bool:
        try:
            pending = await db.count_pending(TOPIC, end=horizon_ms)
            return not pending and not await lag(db, GROUPS)
        except ChronosError as error:
            self.world.counts[f"drain: {error.code}"] += 1
            return False

    async def _level(self) -> bool:
        try:
            return await self.cluster.level(TOPIC)
        except ChronosError:
            return False


def cluster_load(
    directory: Path,
    plan: Plan,
    tell: Callable[[World, float], None],
    make_load: Callable[[Path, Plan, Recorder], ClusterLoad] = ClusterLoad,
) -> tuple[Result, Verdict]:
    """Run the load with its data in `directory`, and check the history."""
    collect_rarely()
    began_s = time.monotonic()
    history = directory / "history.jsonl"
    with recording(history, time.monotonic_ns, now_ms) as recorder:
        load = make_load(directory, plan, recorder)
        trio.run(load.run, tell)
        record_traces(recorder, {path.stem: path for path in directory.glob("nodes/*.log")})
        dump_cluster(recorder, load.directories())
    ran_s = time.monotonic() - began_s
    verdict = check(read_history(history))
    return Result(
        plan=plan,
        seconds=round(ran_s, 1),
        counts=dict(sorted(load.world.counts.items())),
        outages=_by_fault(load.pulse),
        memory_mib={name: size // 2**20 for name, size in load.gauges.memory.items()},
        disk_mib=load.gauges.disk_bytes(load.cluster) // 2**20,
        history_lines=recorder.lines,
        checker_seconds=round(time.monotonic() - began_s - ran_s, 1),
        judged={name: dict(what) for name, what in verdict.judged.items()},
        broken=dict(verdict.broken),
    ), verdict


def _by_fault(pulse: Probe) -> dict[str, tuple[float, float, int]]:
    found: dict[str, list[float]] = {}
    for outage in pulse.outages:
        found.setdefault(outage.fault, []).append(outage.seconds)
    return {
        fault: (round(sorted(all_s)[len(all_s) // 2], 2), round(max(all_s), 2), len(all_s))
        for fault, all_s in sorted(found.items())
    }


def _how(world: World) -> str:
    quiet = ("published", "acked", "changes")
    faults = ("kill", "stop", "pause", "cut off", "cut out", "cut in", "kill all", "replace")
    said = [f"{world.counts[name]:,} {name}" for name in quiet]
    said += [f"{world.counts[name]} {name}" for name in faults if world.counts[name]]
    return ("draining: " if world.finishing.is_set() else "") + ", ".join(said)


@click.command()
@click.option("--minutes", type=click.FloatRange(min=0.1), default=30.0, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True)
@click.option("--rate", type=click.FloatRange(min=10), default=5000.0, show_default=True)
@click.option("--every", type=click.FloatRange(min=1), default=EVERY_S, show_default=True,
              help="Seconds from one fault to the next.")  # fmt: skip
@click.option("--replacements", type=click.IntRange(min=0), default=2, show_default=True)
@click.option("--secure", is_flag=True, help="Use TLS and authentication.")
@click.option("--keep", is_flag=True, help="Keep the history and data even if the run passes.")
@click.option("--out", type=click.Path(path_type=Path), help="Write the result here, as JSON.")
def main(
    minutes: float,
    seed: int,
    rate: float,
    every: float,
    replacements: int,
    *,
    secure: bool,
    keep: bool,
    out: Path | None,
) -> None:
    """Inject faults into a three-node cluster under load, and check the history."""
    with workplace("chronos-cluster-") as place:
        plan = Plan(minutes * 60, seed, rate, every, replacements, secure=secure)
        with progress("cluster", plan.seconds, _how) as tell:
            result, verdict = cluster_load(place.path, plan, tell)
        print_verdict(Console(width=140, highlight=False), place.path / "history.jsonl", verdict)
        place.keep = keep or not result.kept
    if out:
        out.write_text(json.dumps(asdict(result), indent=2) + "\n")
    click.echo(summary(result))
    sys.exit(not result.kept)


def summary(result: Result) -> str:
    """Format a result as a few lines of text."""
    done = ", ".join(f"{count:,} {name}" for name, count in result.counts.items())
    outages = "; ".join(
        f"{fault} {median} s, at most {most} s ({times})"
        for fault, (median, most, times) in result.outages.items()
    )
    memory = ", ".join(f"{name} {size} MiB" for name, size in result.memory_mib.items())
    return (
        f"{'no violations' if result.kept else 'FAILED'}: seed {result.plan.seed},"
        f" {result.seconds:.0f} s; {done}\n"
        f"from a fault to the next acked publish to all partitions: {outages}\n"
        f"peak memory: {memory}; total disk {result.disk_mib} MiB\n"
        f"{result.history_lines:,} lines of history, checked in {result.checker_seconds} s"
    )


if __name__ == "__main__":
    main()
