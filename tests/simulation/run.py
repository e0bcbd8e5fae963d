"""One simulation run: inject faults under load, heal, and check the history."""

import gc
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from time import process_time
from traceback import format_exception
from typing import Final, final

import trio

from chronosdb.client import ScheduleWarning
from chronosdb.testing.machine import DATA_DIR
from chronosdb.wal import CorruptRecord, LogCorrupt, UnreadableRecord
from tests.proof.checker import Verdict, check
from tests.proof.dump import dump
from tests.proof.dump_cluster import Holder, dump_cluster
from tests.proof.history import read_history
from tests.proof.pipeline import STAGES
from tests.simulation import domains
from tests.simulation.clients import Actor, Clerk, EventPool, Member, Publisher, Withdrawer
from tests.simulation.ending import Ending
from tests.simulation.entrances import EntrancesWorkload
from tests.simulation.keys import KeysWorkload
from tests.simulation.leaping_clock import LeapingClock
from tests.simulation.mishaps import scenario, with_mishaps
from tests.simulation.nemesis import Nemesis
from tests.simulation.operator import Operator
from tests.simulation.pipeline import Feeder, Stage
from tests.simulation.removals import Remover
from tests.simulation.schedule_client import ScheduleClient
from tests.simulation.splits import INTERRUPTED, SplitsWorkload
from tests.simulation.steerer import Steerer
from tests.simulation.swarm import SICK_DISK, SLOW_NODE, Swarm, only_peer_faults, steered, swarm
from tests.simulation.trace import EndlessRun, Trace
from tests.simulation.traces import Tracer
from tests.simulation.world import TOPIC, World
from tests.support import reasons
from tests.support.seeded_trio import schedule_by

#: The default length of the fault phase, in simulated seconds.
TROUBLE_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Result:
    """The statistics, violations and history of one run."""

    seed: int
    digest: str
    simulated_s: float
    #: Real CPU time.
    cpu_s: float
    #: The number of trace events and history lines.
    events: int
    lines: int
    faults: Mapping[str, int]
    #: The checker's counts for I20; empty without a pipeline.
    transactions: Mapping[str, int]
    #: What the checker judged of withdrawals, by kind.
    withdrawals: Mapping[str, int]
    #: The checker's counts for I24.
    controls: Mapping[str, int]
    #: What it judged of erasures, compacted topics and webhooks.
    keys: Mapping[str, int]
    violations: tuple[str, ...]
    history: bytes = field(repr=False)


def run(
    seed: int,
    tell: Callable[[str], None] | None = None,
    trouble_s: float = TROUBLE_S,
    nodes: int = 1,
    *,
    transactions: bool = False,
    withdrawals: bool = False,
    controls: bool = False,
    keys: bool = False,
    entrances: bool = False,
    splits: bool = False,
    removals: bool = False,
    sick_disks: bool = False,
    slow_nodes: bool = False,
    peer_faults: bool = False,
    mishaps: bool = False,
    machines: bool = False,
) -> Result:
    """Simulate one seed. `tell`, if given, receives a readable log line by line."""
    began_s = process_time()
    clock = LeapingClock()
    trace = Trace(clock.current_time, tell)
    # Garbage collection would run finalizers at times that depend on earlier runs.
    gc.collect()
    gc.disable()
    schedule_by(seed)
    try:
        with (
            _capture_errors() as error_log,
            warnings.catch_warnings(action="ignore", category=ScheduleWarning),
        ):
            config = replace(swarm(seed, nodes, trouble_s), entrances=entrances)
            config = replace(config, transactions=config.transactions or transactions)
            config = replace(config, withdrawals=config.withdrawals or withdrawals)
            config = steered(config, seed) if controls else config
            config = replace(config, keys=config.keys or keys, removals=removals)
            if splits:
                config = replace(config, splits=True, faults={**config.faults, INTERRUPTED: 0.5})
            if sick_disks:
                config = replace(config, faults={**config.faults, SICK_DISK: trouble_s / 10})
            if slow_nodes:
                config = replace(config, faults={SLOW_NODE: trouble_s / 10})
            config = only_peer_faults(config, trouble_s) if peer_faults else config
            config = with_mishaps(config, seed) if mishaps else config
            config = domains.with_machines(config, seed) if machines else config
            world = trio.run(_live, config, seed, clock, trace, trouble_s, clock=clock)
        history = world.history.getvalue()
        verdict = check(read_history(history.splitlines(keepends=True)))
        violations = [*world.violations, *error_log.unexcused(world), *_described(verdict)]
        checked = verdict.judged
    except BaseException as error:
        if not _is_endless(error):
            raise
        history = b""
        checked = {}
        violations = [f"livelock at {clock.current_time()} s"]
    finally:
        gc.enable()
    trace.close(history)
    return Result(
        seed,
        trace.digest(),
        clock.current_time(),
        process_time() - began_s,
        trace.events,
        history.count(b"\n"),
        dict(trace.faults),
        dict(checked.get("I20", {})),
        {kind: count for kind, count in dict(checked.get("I4", {})).items() if "withdraw" in kind},
        dict(checked.get("I24", {})),
        {
            kind: count
            for invariant, counts in checked.items()
            for kind, count in counts.items()
            if invariant == "I25" or "webhook" in kind or "compact" in kind
        },
        tuple(violations),
        history,
    )


def _described(verdict: Verdict) -> list[str]:
    return [f"{one.invariant}: {one.text} (lines {one.proof})" for one in verdict.violations]


def _is_endless(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(EndlessRun) is not None
    return isinstance(error, EndlessRun)


async def _live(
    config: Swarm, seed: int, clock: LeapingClock, trace: Trace, trouble_s: float
) -> World:
    async with trio.open_nursery() as nursery:
        world = World(seed, config, clock, trace, nursery)
        trace.say("seed", seed, world.swarm)

        def record(reason: reasons.Reason) -> None:
            world.recorder.saw("repeat", {"reason": reason.name, "group": reason.group})

        try:
            with reasons.collecting(record, clock.current_time):
                if config.machines:
                    await domains.scenario(world, trouble_s)
                else:
                    await (scenario if config.mishaps else _scenario)(world, trouble_s)
        except Exception as error:  # noqa: BLE001 - any exception is a violation
            world.violation("".join(format_exception(error)))
        for computer in world.computers:
            await computer.kill()
        nursery.cancel_scope.cancel()
    return world


async def _scenario(world: World, trouble_s: float) -> None:
    actors: list[Actor] = []
    nemesis = Nemesis(world, actors)
    actors += _actors(world, nemesis)
    world.recorder.saw("settings", dict(world.swarm.settings))
    world.recorder.saw("reading logs")
    await nemesis.begin()
    async with world.connected("founder") as db:
        await db.create_topic(TOPIC, world.swarm.partitions, **world.swarm.topic)
        if feeder := Feeder(world) if world.swarm.transactions else None:
            await feeder.create_topics(db)
            actors += [feeder, *(Stage(world, stage) for stage in STAGES)]
        if keys := KeysWorkload(world) if world.swarm.keys else None:
            await keys.create(db.client)
            actors += keys.actors
        if entrances := EntrancesWorkload(world) if world.swarm.entrances else None:
            await entrances.create(db.client)
            actors += entrances.actors
        if growing := SplitsWorkload(world) if world.swarm.splits else None:
            await growing.create(db.client)
            actors += growing.actors
        actors += [Remover(world)] if world.swarm.removals else []
    async with trio.open_nursery() as living:
        workloads = [one for one in (keys, entrances) if one is not None]
        for workload in workloads:
            living.start_soon(workload.serve_endpoint)
        publishing = trio.Event()
        living.start_soon(_until_all_have_ended, actors, publishing)
        living.start_soon(Tracer(world).run)
        living.start_soon(nemesis.supervise)
        with trio.move_on_after(trouble_s):
            await nemesis.run()
        ending = Ending(world, nemesis)
        await ending.wait_until_quiet(publishing)
        if feeder:
            await feeder.wait_for_outputs(ending.bound_ms / 1000)
        for workload in filter(None, [*workloads, growing]):
            await workload.finish(ending.bound_ms / 1000)
        living.cancel_scope.cancel()
    if world.swarm.thorough:
        await ending.rebuild_views()
    await ending.stop()
    _dump(world)


def _dump(world: World) -> None:
    if world.is_cluster:
        holders = {one.name: Holder(one.disk, DATA_DIR) for one in world.computers}
        dump_cluster(world.recorder, holders)
    else:
        dump(world.recorder, world.computers[0].disk, DATA_DIR)


async def _until_all_have_ended(actors: list[Actor], published: trio.Event) -> None:
    """Run all clients, and set `published` when those that must finish have done so."""

    async def publish() -> None:
        async with trio.open_nursery() as nursery:
            for actor in actors:
                if actor.has_to_finish:
                    nursery.start_soon(actor.live)
        published.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(publish)
        for actor in actors:
            if not actor.has_to_finish:
                nursery.start_soon(actor.live)


def _actors(world: World, nemesis: Nemesis) -> list[Actor]:
    shelf = EventPool()
    actors: list[Actor] = [
        Publisher(world, f"publisher-{n}", shelf) for n in range(world.swarm.publishers)
    ]
    for group, mode, members in world.swarm.groups:
        actors += [Member(world, f"{group}-{n}", group, mode) for n in range(members)]
    actors += [ScheduleClient(world, f"planner-{n}") for n in range(world.swarm.planners)]
    if world.swarm.operated_s:
        actors.append(Operator(world, "operator", nemesis))
    if world.swarm.controls:
        actors.append(Steerer(world, "steerer"))
    if world.swarm.withdrawals:
        actors.append(Withdrawer(world, "withdrawer", shelf))
    return [*actors, Clerk(world, "clerk", shelf)]


def only_of_disk(error: BaseException) -> bool:
    """Return whether an exception or exception group contains only disk errors."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(only_of_disk, error.exceptions))
    return isinstance(error, OSError | UnreadableRecord)


@final
class _ErrorLog(logging.Handler):
    """A log handler that collects node errors, which indicate bugs even if the node survives."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self._logged: list[tuple[BaseException | None, str]] = []

    def unexcused(self, world: World) -> list[str]:
        """Return the errors, except for reports of logs that the simulation did damage."""
        return [
            text
            for error, text in self._logged
            if not (world.bad_disk and isinstance(error, LogCorrupt | CorruptRecord))
        ]

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else _logged_exception(record)
        if error is None or not only_of_disk(error):
            cause = "".join(format_exception(error)) if error else ""
            self._logged.append(
                (error, f"the node logged an error: {record.getMessage()}\n{cause}")
            )


def _logged_exception(record: logging.LogRecord) -> BaseException | None:
    """Return the first exception among a log record's arguments."""
    told = record.args if isinstance(record.args, tuple) else ()
    return next((one for one in told if isinstance(one, BaseException)), None)


@contextmanager
def _capture_errors() -> Iterator[_ErrorLog]:
    handler = _ErrorLog()
    logger = logging.getLogger("chronosdb")
    propagated = logger.propagate
    logger.addHandler(handler)
    logger.propagate = False
    try:
        yield handler
    finally:
        logger.removeHandler(handler)
        logger.propagate = propagated
