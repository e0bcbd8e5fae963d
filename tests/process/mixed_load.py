"""Run every kind of operation against a real node through restarts, and check the history.

    python -m tests.process.mixed_load --minutes 30 --seed 1

Clients publish, change and replay events while three groups consume with changing members. About
every 20 s the node is stopped or killed, and sometimes its views are deleted. The groups are then
drained and the logs dumped for tests/proof. The seed fixes the workload, but not the timing.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import click
import trio
from rich.console import Console

from chronosdb.client import ChronosError, NotFound
from chronosdb.wal import OsDisk
from tests.process.harness import NodeProcess
from tests.process.load_display import progress, report_progress, workplace
from tests.process.mixed_faults import Gauges, Restarter, folder_bytes
from tests.process.mixed_members import ordered, shared, steady
from tests.process.mixed_work import Changer, Publisher, Repeater, Replayer, Undertaker
from tests.process.mixed_world import GROUPS, PARTITIONS, TOPIC, World, now_ms
from tests.proof.checker import Verdict, check
from tests.proof.dump import dump
from tests.proof.history import read_history, recording
from tests.proof.recorded import Recorded
from tests.proof.screen import print_verdict

#: Short intervals, so that checkpoints run and retries are exhausted within seconds.
OPTIONS: Final = (
    *("--http", "off"),
    *("--checkpoint-interval", "2s"),
    *("--ack-timeout", "2s"),
    *("--backoff", "100ms"),
    *("--backoff-max", "1s"),
    *("--max-attempts", "5"),
)
SETTINGS: Final = {"dedup_window_ms": 7 * 86_400_000, "max_attempts": 5}
#: The maximum delay until an ordinary event is due.
HORIZON_S_MAX: Final = 45.0
DRAIN_S: Final = 180.0
WARM_UP_S: Final = 60.0
#: More indicates a leak, since caches and buffers are configured for about 100 MiB.
MEMORY_MIB_MAX: Final = 400.0
#: Includes the log, views and metadata.
DISK_BYTES_PER_EVENT_MAX: Final = 1500
#: The size of both the ordered and the shared group.
MEMBERS: Final = 3
#: The time range of the final replays.
LAST_REPLAYS_MS: Final = 20_000
_PAUSE_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a mixed load run."""

    seconds: float
    seed: int
    #: The target number of events published per second.
    rate: float
    #: The retention time and dedup window; 0 keeps everything.
    retention_s: float = 0.0

    @property
    def node_options(self) -> tuple[str, ...]:
        """The node's flags. Segments are small so that they roll, and smaller with retention."""
        return (*OPTIONS, "--segment-bytes", "1MB" if self.retention_s else "8MB")

    @property
    def topic_settings(self) -> dict[str, int]:
        """The retention settings of the test topic."""
        if not self.retention_s:
            return {}
        retention_ms = round(1000 * self.retention_s)
        return {"dedup_window_ms": retention_ms, "retention_ms": retention_ms}


@dataclass(frozen=True, slots=True)
class Result:
    """The statistics and checker results of a mixed load run."""

    plan: Plan
    seconds: float
    counts: dict[str, int]
    memory_mib: dict[str, float]
    disk_mib: float
    disk_bytes_per_event: int
    history_lines: int
    checker_seconds: float
    judged: dict[str, dict[str, int]]
    broken: dict[str, int]
    exit_code: int

    @property
    def bounded(self) -> bool:
        """Whether the node stayed within its memory and disk limits."""
        most = self.memory_mib.get("max", 0.0)
        return most <= MEMORY_MIB_MAX and self.disk_bytes_per_event <= DISK_BYTES_PER_EVENT_MAX

    @property
    def kept(self) -> bool:
        """Whether the run had no violations, stayed within limits and stopped cleanly."""
        return not self.broken and self.bounded and self.exit_code == 0


class MixedLoad:
    """A standalone node with its workload and fault injection."""

    def __init__(self, world: World, node: NodeProcess, plan: Plan) -> None:
        self.gauges = Gauges()
        self._world = world
        self._node = node
        self._plan = plan

    async def run(self, tell: Callable[[World, float], None]) -> int:
        """Run the load, drain the groups, stop the node and return its exit code."""
        world = self._world
        world.recorder.saw("settings", SETTINGS)
        async with self._node:
            await self._live(Restarter(world, self._node, self._plan.seconds), tell)
            exit_code = await self._node.stop()
            world.recorder.saw("stop", {"code": exit_code})
        return exit_code

    async def _live(self, restarter: Restarter, tell: Callable[[World, float], None]) -> None:
        world = self._world
        await restarter.revive()
        async with world.client("admin") as db:
            await db.create_topic(TOPIC, PARTITIONS, **self._plan.topic_settings)
        async with trio.open_nursery() as nursery:
            await nursery.start(steady, world)
            for number in range(MEMBERS):
                nursery.start_soon(ordered, world, number)
                nursery.start_soon(shared, world, number)
            nursery.start_soon(self.gauges.run, self._node)
            nursery.start_soon(report_progress, world, tell)
            await self._work(restarter)
            with trio.fail_after(DRAIN_S):
                await self._drain()
            nursery.cancel_scope.cancel()

    async def _work(self, restarter: Restarter) -> None:
        world, rate = self._world, self._plan.rate
        async with trio.open_nursery() as workers:
            workers.start_soon(restarter.run)
            for publisher, timeout_s in (
                (Publisher(world, "batches", rate * 0.7, 200), 30.0),
                (Publisher(world, "hasty", rate * 0.25, 60), 0.5),
                (Publisher(world, "singles", rate * 0.05, 1), 30.0),
            ):
                workers.start_soon(steps, world, publisher.step, publisher.name, timeout_s)
            for worker in (Repeater(world), Changer(world), Replayer(world), Undertaker(world)):
                workers.start_soon(steps, world, worker.step, type(worker).__name__.lower(), 30.0)
            await trio.sleep(self._plan.seconds)
            await restarter.enough.wait()
            world.finishing.set()

    async def _drain(self) -> None:
        """Wait until every group has settled all events except those due days later."""
        async with self._world.client("drain") as db:
            horizon_ms = now_ms() + self._world.horizon_ms + 1000
            while await self._behind(db, horizon_ms):  # noqa: ASYNC110 - polls the node
                await trio.sleep(_PAUSE_S)
            await db.count_pending(TOPIC)
            await self._replay_the_last(db)
            self._world.recorder.saw("drained", {"topic": TOPIC, "groups": list(GROUPS)})

    async def _replay_the_last(self, db: Recorded) -> None:
        since_ms = now_ms() - LAST_REPLAYS_MS
        for by, start in (("offset", None), ("fired", since_ms), ("scheduled", since_ms)):
            with suppress(NotFound):  # Retention can overtake a full replay.
                async for _ in db.replay(TOPIC, by=by, start=start):
                    self._world.counts["replayed"] += 1

    async def _behind(self, db: Recorded, horizon_ms: int) -> bool:
        """Return whether any near-term event is still pending or unsettled."""
        return bool(await db.count_pending(TOPIC, end=horizon_ms) or await lag(db, GROUPS))


async def steps(
    world: World, step: Callable[[Recorded], Awaitable[None]], name: str, timeout_s: float
) -> None:
    """Repeat `step` until the load ends, counting client errors instead of raising them."""
    while not world.finishing.is_set():
        # Connecting can also fail, given a short timeout and many clients reconnecting.
        with _counted(world):
            async with world.client(name, timeout_s) as db:
                while not world.finishing.is_set():
                    with _counted(world):
                        await step(db)


@contextmanager
def _counted(world: World) -> Iterator[None]:
    try:
        yield
    except ChronosError as error:
        world.counts[f"{error.code} errors"] += 1


async def lag(db: Recorded, groups: Iterable[str]) -> int:
    """Return the total number of fired but unsettled events in the groups."""
    infos = [await db.group(TOPIC, name) for name in groups]
    return sum(part.lag for info in infos for part in info.partitions)


def mixed_load(
    directory: Path, plan: Plan, tell: Callable[[World, float], None]
) -> tuple[Result, Verdict]:
    """Run the load with its data in `directory`, and check the history."""
    began_s = time.monotonic()
    node = NodeProcess(directory / "data", directory / "node.log", plan.node_options)
    history = directory / "history.jsonl"
    with recording(history, time.monotonic_ns, now_ms) as recorder:
        horizon_s = min(HORIZON_S_MAX, max(plan.seconds / 3, 4.0))
        world = World(lambda: node.address, recorder, plan.seed, horizon_ms=round(1000 * horizon_s))
        load = MixedLoad(world, node, plan)
        exit_code = trio.run(load.run, tell)
        dump(recorder, OsDisk(), str(node.data_dir))
    ran_s = time.monotonic() - began_s
    verdict = check(read_history(history))
    disk = folder_bytes(node.data_dir)
    result = Result(
        plan=plan,
        seconds=round(ran_s, 1),
        counts=dict(sorted(world.counts.items())),
        memory_mib=load.gauges.memory_figures(min(WARM_UP_S, plan.seconds / 4)),
        disk_mib=round(disk / 2**20, 1),
        disk_bytes_per_event=disk // max(1, world.counts["published"]),
        history_lines=recorder.lines,
        checker_seconds=round(time.monotonic() - began_s - ran_s, 1),
        judged={name: dict(what) for name, what in verdict.judged.items()},
        broken=dict(verdict.broken),
        exit_code=exit_code,
    )
    return result, verdict


def _how(world: World) -> str:
    names = ("published", "acked", "changes", "replays", "kills", "stops")
    phase = "draining: " if world.finishing.is_set() else ""
    return phase + ", ".join(f"{world.counts[name]:,} {name}" for name in names)


@click.command()
@click.option("--minutes", type=click.FloatRange(min=0.1), default=30.0, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True)
@click.option("--rate", type=click.FloatRange(min=10), default=600.0, show_default=True)
@click.option(
    "--retention",
    type=click.FloatRange(min=0),
    default=0.0,
    help="Retention time in seconds; 0 keeps everything.",
)
@click.option("--keep", is_flag=True, help="Keep the history and data even if the run passes.")
@click.option("--out", type=click.Path(path_type=Path), help="Write the result here, as JSON.")
def main(
    minutes: float, seed: int, rate: float, retention: float, *, keep: bool, out: Path | None
) -> None:
    """Run a mixed workload while repeatedly killing the node, and check the history."""
    with workplace("chronos-mixed-") as place:
        plan = Plan(minutes * 60, seed, rate, retention)
        with progress("mixed load", plan.seconds, _how) as tell:
            result, verdict = mixed_load(place.path, plan, tell)
        print_verdict(Console(width=140, highlight=False), place.path / "history.jsonl", verdict)
        place.keep = keep or not result.kept
    if out:
        out.write_text(json.dumps(asdict(result), indent=2) + "\n")
    click.echo(summary(result))
    sys.exit(not result.kept)


def summary(result: Result) -> str:
    """Format a result as a few lines of text."""
    counts, memory = result.counts, result.memory_mib
    done = ", ".join(f"{count:,} {name}" for name, count in counts.items())
    return (
        f"{'no violations' if result.kept else 'FAILED'}: seed {result.plan.seed},"
        f" {result.seconds:.0f} s, the node's last exit code {result.exit_code}; {done}\n"
        f"memory in MiB: {', '.join(f'{name} {size}' for name, size in memory.items())}"
        f" (limit {MEMORY_MIB_MAX:.0f}); disk {result.disk_mib} MiB,"
        f" {result.disk_bytes_per_event} bytes an event (limit {DISK_BYTES_PER_EVENT_MAX})\n"
        f"{result.history_lines:,} lines of history, checked in {result.checker_seconds} s"
    )


if __name__ == "__main__":
    main()
