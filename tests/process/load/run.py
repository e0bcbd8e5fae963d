"""One run: start the nodes, load them under faults, drain the groups and check the history."""

import math
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Final

import trio

from chronosdb.client import NotFound
from chronosdb.node.runtime.resources.gc_tuning import collect_rarely
from chronosdb.wal import OsDisk
from tests.process.cluster_nodes import Cluster
from tests.process.faults_machine import SyncDelay
from tests.process.harness import NodeDied, now_ms
from tests.process.load import members, work
from tests.process.load.display import show_progress
from tests.process.load.faults import FAULTS, SICK_DISK
from tests.process.load.gauges import Gauges, folder_bytes
from tests.process.load.keys import Endpoint, KeysWorkload
from tests.process.load.plan import SETTINGS, Plan, Result
from tests.process.load.stage import Stage, Standalone
from tests.process.load.traces import record_traces
from tests.process.load.world import GROUPS, ORDERED, PARTITIONS, SHARED, STEADY, TOPIC, World
from tests.process.proxy_process import CableProcess
from tests.proof.checker import Verdict, check
from tests.proof.dump import dump
from tests.proof.dump_cluster import Holder, dump_cluster
from tests.proof.history import Recorder, read_history, recording
from tests.proof.recorded import Recorded
from tests.support.pki import Pki

#: The minimum throughput of a shared group member, allowing for its deliberate delays.
_SHARED_EVENTS_PER_S: Final = 3000
#: A cap on the rate of single publishes, each of which costs as much as a batch.
_SINGLES_PER_S: Final = 30.0
#: The steady group's time to resume after a fault, and then its allowed lateness. Both are
#: generous, to suit shared hosts.
_RESUME_S: Final = 3.0
_LATENESS_MS_MAX: Final = 5000
#: The time range of the final replays.
_LAST_REPLAYS_MS: Final = 20_000
_DEPARTURE_S: Final = 2.0
_DRAIN_S: Final = 300.0
_POLL_S: Final = 0.3


class Load:
    """A standalone node or a cluster, with its clients and faults.

    Only a standalone node has the steady group, replays and redrives. At a cluster's rates, they
    would leave the nodes too little CPU time.
    """

    def __init__(self, directory: Path, plan: Plan, recorder: Recorder) -> None:
        self._plan = plan
        self._alone = plan.nodes == 1
        self._host = ExitStack()
        # In a network namespace, the node's loopback address is not the endpoint's.
        self._endpoint = Endpoint() if plan.keys and "cut" not in plan.faults else None
        self.cluster = self._nodes(directory)
        if SICK_DISK & {*plan.faults}:
            self.cluster.delay_syncs(SyncDelay(directory / "sync-delay"))
        if "clock" in plan.faults:
            recorder.wall_ms = lambda: now_ms() + self.cluster.clock.offset_ms
        self.world = World(
            lambda: self.cluster.servers,
            recorder,
            plan.seed,
            horizon_ms=plan.horizon_ms,
            groups=GROUPS if self._alone else (ORDERED, SHARED),
            credentials=self.cluster.credentials,
            batch_size=max(300, round(plan.rate / 5)),
        )
        self.stage = Stage(self.world, self.cluster, self.world.rng("faults"), plan.every_s)
        self._keys = KeysWorkload(self.world, self._endpoint) if plan.keys else None
        self.pulse = self.stage.pulse
        self.gauges = Gauges()
        self.disk_bytes = 0
        self._publishers: list[work.Publisher] = []

    def _nodes(self, directory: Path) -> Cluster:
        plan = self._plan
        home = directory / "nodes"
        options = plan.options + (("--erasure-delay", "1s") if plan.keys else ())
        options += self._endpoint.options if self._endpoint else ()
        if self._alone:
            return Standalone(home, options, plan.faults, self._host)
        pki = Pki(directory / "pki") if plan.secure else None
        options += "--clock-trust-after", "0s"  # The logs must be still at the end.
        return Cluster(home, options, cables=CableProcess(), pki=pki)

    def run(self) -> None:
        """Run the load, and append the nodes' logs to the history."""
        recorder = self.world.recorder
        recorder.saw("settings", SETTINGS)
        with self._host:
            trio.run(self._live)
            nodes = {name: node.process for name, node in self.cluster.nodes.items()}
            self.disk_bytes = sum(folder_bytes(node.data_dir) for node in nodes.values())
            if self._alone:
                dump(recorder, OsDisk(), str(nodes["n1"].data_dir))
                return
            record_traces(recorder, {log.stem: log for log in self.cluster.logs()})
            holders = {name: Holder(OsDisk(), str(node.data_dir)) for name, node in nodes.items()}
            dump_cluster(recorder, holders)

    async def _live(self) -> None:
        world = self.world
        plan = self._plan
        async with self.cluster.running(f"n{n + 1}" for n in range(plan.nodes)):
            async with world.client("admin") as db:
                await db.create_topic(TOPIC, PARTITIONS, **plan.topic_settings)
            async with trio.open_nursery() as nursery:
                if self._alone:
                    await nursery.start(members.steady, world)
                for number in range(max(3, math.ceil(plan.rate / _SHARED_EVENTS_PER_S))):
                    nursery.start_soon(members.ordered, world, number)
                    nursery.start_soon(members.shared, world, number)
                nursery.start_soon(self.gauges.run, self.cluster)
                nursery.start_soon(show_progress, world, plan.seconds)
                if self._keys:
                    await self._keys.start(nursery, replication=plan.nodes)
                await self._work()
                if self._keys:
                    homes = [node.process.data_dir for node in self.cluster.nodes.values()]
                    self.stage.problems += await self._keys.finish(homes)
                await self._drain()
                nursery.cancel_scope.cancel()
            if self._alone:
                await self.stage.stop("n1")
            else:  # A stop would move leaders, and the logs would differ again.
                await self._await_departures()
                await self.stage.crash(*self.cluster.nodes)

    async def _await_departures(self) -> None:
        """Wait until all replicas have the records of the members that have just left."""
        await trio.sleep(_DEPARTURE_S)
        with trio.move_on_after(_DRAIN_S):
            while not await self.cluster.level(TOPIC):  # noqa: ASYNC110 - polls the nodes
                await trio.sleep(_POLL_S)

    async def _work(self) -> None:
        world = self.world
        rate = self._plan.rate
        hasty = rate * 0.2
        singles = min(rate * 0.05, _SINGLES_PER_S)
        batches = rate - hasty - singles
        # About one batch per fault or more, so that faults interrupt them.
        batch_s = min(0.5, self._plan.every_s / 4)
        clients = [work.Repeater(world), work.Changer(world)]
        clients += [work.Replayer(world), work.DeadLetterClient(world)] if self._alone else []
        async with trio.open_nursery() as nursery:
            for name, share, batch_max, timeout_s in (
                ("batches", batches, batches * batch_s, 30),
                ("hasty", hasty, hasty * batch_s, 0.5),
                ("singles", singles, 1, 30),
            ):
                publisher = work.Publisher(world, name, share, math.ceil(batch_max))
                self._publishers.append(publisher)
                nursery.start_soon(work.steps, world, publisher.step, name, timeout_s)
            for client in clients:
                nursery.start_soon(work.steps, world, client.step, type(client).__name__.lower())
            for step in (self._keys.serve_users, self._keys.change_balances) if self._keys else ():
                nursery.start_soon(work.steps, world, step, step.__name__)
            nursery.start_soon(self.pulse.run)
            await self.pulse.wait_for_success(trio.current_time())
            await self.disturb()
            world.finishing.set()

    async def disturb(self) -> None:
        """Inject the faults. The load ends when this returns."""
        plan = self._plan
        rng = self.stage.rng
        until_s = trio.current_time() + plan.seconds
        weights = [FAULTS[name].weight for name in plan.faults]
        # Inject each kind once before choosing at random, so that short runs cover most of them.
        coming = rng.sample(plan.faults, len(plan.faults))
        for done in count():
            if done >= plan.count and trio.current_time() >= until_s:
                return
            await self._publishing_resumed()
            await self._rest(rng.uniform(0.5, 1.5) * plan.every_s)
            await self._strike(coming.pop() if coming else rng.choices(plan.faults, weights)[0])

    async def _publishing_resumed(self) -> None:
        """Wait out the main publisher's backoff, so that the next fault meets a loaded node."""
        main = self._publishers[0]
        before = main.acked
        with trio.move_on_after(_RESUME_S):
            while main.acked == before:  # noqa: ASYNC110
                await trio.sleep(0.01)

    async def _rest(self, seconds: float) -> None:
        """Leave the nodes alone. They must keep running, and the steady group must be punctual."""
        saw = self.world.recorder.saw
        until_s = trio.current_time() + seconds
        if self._alone and seconds > _RESUME_S:
            await trio.sleep(_RESUME_S)
            healthy = {"topic": TOPIC, "group": STEADY, "bound_ms": _LATENESS_MS_MAX}
            saw("healthy", healthy | {"on": True})
            await trio.sleep_until(until_s)
            saw("healthy", healthy | {"on": False})
        await trio.sleep_until(until_s)
        for node in self.cluster.nodes.values():
            if not node.process.running:
                raise NodeDied(await node.process.ended(), node.process.log_text())

    async def _strike(self, name: str) -> None:
        """Inject one fault, end it, and wait for a publish to succeed."""
        world = self.world
        prepare = FAULTS[name].prepare
        if prepare is not None and not self._alone:
            await prepare(self.stage)
        world.recorder.saw("fault", {"what": name, "on": True})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.pulse.measure, name, trio.current_time())
            await FAULTS[name].strike(self.stage)
            world.recorder.saw("fault", {"what": name, "on": False})
            world.recorder.saw("healed", {"bound_ms": self._plan.healed_ms})
            # Delay the next fault, because the recovery bound applies only to healthy nodes.
            await self.pulse.wait_for_success(trio.current_time())
        world.counts["faults"] += 1

    async def _drain(self) -> None:
        """Wait until the groups have settled all but the far events, and the replicas are level."""
        world = self.world
        horizon_ms = now_ms() + world.horizon_ms + 1000
        with trio.move_on_after(_DRAIN_S) as limit:
            async with world.client("drain") as db:
                while not await self._drained(db, horizon_ms):  # noqa: ASYNC110 - polls the nodes
                    await trio.sleep(_POLL_S)
                if self._alone:
                    await self._replay_the_last(db)
        if limit.cancelled_caught:
            self.stage.problems.append(f"not everything was settled within {_DRAIN_S:g} s")
        world.recorder.saw("drained", {"topic": TOPIC, "groups": list(world.groups)})
        if not self._alone:
            world.recorder.saw("level", {"topic": TOPIC})

    async def _drained(self, db: Recorded, horizon_ms: int) -> bool:
        with work.counted(self.world):
            return (
                not await db.count_pending(TOPIC, end=horizon_ms)
                and not any([(await db.group(TOPIC, name)).lag for name in self.world.groups])
                and (self._alone or await self.cluster.level(TOPIC))
            )
        return False

    async def _replay_the_last(self, db: Recorded) -> None:
        await db.count_pending(TOPIC)
        since_ms = now_ms() - _LAST_REPLAYS_MS
        for by, start in (("offset", None), ("fired", since_ms), ("scheduled", since_ms)):
            with suppress(NotFound):  # Retention can overtake a full replay.
                async for _ in db.replay(TOPIC, by=by, start=start):
                    self.world.counts["replayed"] += 1


def run_load(
    directory: Path, plan: Plan, make_load: Callable[[Path, Plan, Recorder], Load] = Load
) -> tuple[Result, Verdict]:
    """Run the load with its data in `directory`, and check the history."""
    collect_rarely()
    began_s = time.monotonic()
    history = directory / "history.jsonl"
    with recording(history, time.monotonic_ns, now_ms) as recorder:
        load = make_load(directory, plan, recorder)
        load.run()
    seconds = round(time.monotonic() - began_s, 1)
    verdict = check(read_history(history))
    return Result(
        plan=plan,
        seconds=seconds,
        counts=dict(sorted(load.world.counts.items())),
        outages_s=load.pulse.outages,
        memory_mib=load.gauges.memory_mib(),
        disk_bytes=load.disk_bytes,
        judged={name: dict(what) for name, what in verdict.judged.items()},
        broken=dict(verdict.broken),
        problems=load.stage.problems,
    ), verdict
