"""The cluster demo: kill one of three nodes under load and check that no event is lost.

The nodes are subprocesses configured as by `chronos cluster init`. Only the public client is used.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import trio

from chronosdb.client import Client, Event, Subscription, connect
from chronosdb.client.cli.cluster_files import Plan, PlannedNode, parse_nodes, write_files
from chronosdb.node.commands.demo.node_process import NodeProcess, free_address
from chronosdb.wire import partition_for
from chronosdb.wire.messages import ClusterState

TOPIC: Final = "orders"
GROUP: Final = "watchers"
PARTITIONS: Final = 6
_REPLICAS: Final = 3
_JOBS_TOPIC: Final = "reports"

_PEERS: Final = "n1=127.0.0.1:9001,n2=127.0.0.1:9011,n3=127.0.0.1:9021"
_BATCH: Final = 20
_PAUSE_S: Final = 0.05
#: The request timeout, which must outlast a failover.
_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.25
_SYNC_TIMEOUT_S: Final = 60.0

Say = Callable[[str], None]
Show = Callable[[ClusterState], None]


@dataclass(slots=True)
class Findings:
    """The results of the cluster demo."""

    published: int = 0
    #: Acknowledged events missing from the topic.
    lost: int = 0
    #: Events stored more than once.
    repeated: int = 0
    #: Events acked by the consumer group.
    consumed: int = 0
    #: The highest publish latency.
    longest_ms: int = 0
    #: Time from the node's restart until all replicas were in sync.
    healed_ms: int = 0
    #: The jobs that ran from before the kill until after the restart, and how often they started.
    jobs: int = 0
    job_starts: int = 0

    @property
    def kept(self) -> bool:
        """Whether every guarantee held."""
        is_stored = not self.lost and not self.repeated
        return is_stored and self.consumed >= self.published and self.job_starts == self.jobs


@dataclass(slots=True)
class ClusterScenario:
    """One run of the cluster demo."""

    directory: Path
    say: Say
    show: Show
    #: How long events flow before the node is killed, and while it is dead.
    act_s: float
    peers: str = _PEERS
    findings: Findings = field(default_factory=Findings)
    _acked: set[str] = field(default_factory=set)
    _consumed: set[str] = field(default_factory=set)
    _dashboards: list[str] = field(default_factory=list)
    _stopping: bool = False

    async def play(self, *, checked: Callable[[Findings], None], stay: bool) -> None:
        """Run the cluster demo and pass its results to the `checked` callback.

        If `stay` is true, keep the cluster running afterwards until cancelled.

        Raises:
            NodeDied: a node did not start.
            ChronosError: a request failed.
        """
        plan = Plan(
            "demo", parse_nodes(self.peers), str(self.directory), str(self.directory / "data")
        )
        write_files(plan, self.directory)
        async with self._nodes(plan) as nodes, connect(plan.servers, timeout=_TIMEOUT_S) as db:
            self.say(f"three nodes are ready: {plan.servers}")
            self.say(f"each serves the dashboard: {' '.join(self._dashboards)}")
            await db.create_topic(TOPIC, partitions=PARTITIONS, replication=_REPLICAS)
            self.say(f"topic {TOPIC}: {PARTITIONS} partitions, each on {_REPLICAS} nodes")
            async with trio.open_nursery() as nursery:
                await nursery.start(self._consume, db)
                # The last publish must end first, or its events would count as not consumed.
                async with trio.open_nursery() as publishing:
                    await publishing.start(self._publish, db)
                    async with self._long_jobs(db):
                        await self._kill_and_restart(db, nodes)
                    self._stopping = True
                await self._settled()
                nursery.cancel_scope.cancel()
            await self._check(db)
            checked(self.findings)
            if stay:
                self.say(f"the cluster stays up: chronos --server {plan.servers} cluster status")
                self.say(f"dashboard: {self._dashboards[0]}")
                self.say("press Ctrl-C to stop the cluster")
                await trio.sleep_forever()

    @asynccontextmanager
    async def _nodes(self, plan: Plan) -> AsyncIterator[dict[str, NodeProcess]]:
        """Start all planned nodes, and kill them on exit."""
        nodes = {node.name: await self._process(plan, node) for node in plan.nodes}
        try:
            async with trio.open_nursery() as nursery:
                for node in nodes.values():
                    nursery.start_soon(node.start)
            yield nodes
        finally:
            with trio.CancelScope(shield=True):
                for node in nodes.values():
                    await node.kill()

    async def _process(self, plan: Plan, node: PlannedNode) -> NodeProcess:
        http = await free_address()
        self._dashboards.append(f"http://{http}/")
        process = NodeProcess(
            Path(plan.data_dir_of(node)),
            self.directory / f"{node.name}.log",
            ("--config", str(self.directory / f"{node.name}.toml"), "--http", http),
        )
        process.address = str(node.client)
        return process

    async def _publish(self, db: Client, task_status: trio.TaskStatus[None]) -> None:
        """Publish batches until the scenario ends, tracking the highest latency."""
        task_status.started()
        number = 0
        while not self._stopping:
            events = [
                Event(payload=b"order %d" % n, message_id=f"order-{n}")
                for n in range(number, number + _BATCH)
            ]
            began_s = trio.current_time()
            results = await db.publish_many(TOPIC, events)
            took_ms = round(1000 * (trio.current_time() - began_s))
            self.findings.longest_ms = max(self.findings.longest_ms, took_ms)
            self._acked.update(result.message_id for result in results)
            self.findings.published = len(self._acked)
            number += _BATCH
            await trio.sleep(_PAUSE_S)

    async def _consume(self, db: Client, task_status: trio.TaskStatus[None]) -> None:
        async with db.consume(TOPIC, group=GROUP) as events:
            task_status.started()
            async for batch in events.batches():
                await batch.ack()
                self._consumed.update(event.message_id for event in batch)

    @asynccontextmanager
    async def _long_jobs(self, db: Client) -> AsyncIterator[None]:
        """Run a job from each node during the block, beside an idle worker that would repeat it."""
        await db.create_topic(_JOBS_TOPIC, partitions=_REPLICAS, replication=_REPLICAS)
        names = (f"report-{n}" for n in range(100))
        by_partition = {partition_for(None, name.encode(), _REPLICAS): name for name in names}
        for name in by_partition.values():
            await db.publish(_JOBS_TOPIC, b"", message_id=name)
        join = partial(db.consume, _JOBS_TOPIC, group="renderers", mode="shared", max_runtime="1d")
        async with join() as busy, AsyncExitStack() as running:
            for _ in by_partition:
                await running.enter_async_context(await anext(busy))
            self.findings.jobs = self.findings.job_starts = len(by_partition)
            self.say(f"a worker starts {len(by_partition)} long jobs; a second worker is idle")
            async with join() as idle, trio.open_nursery() as nursery:
                nursery.start_soon(self._count_starts, idle)
                nursery.start_soon(self._count_starts, busy)
                yield
                nursery.cancel_scope.cancel()
        self.say(f"the long jobs have ended, after {self.findings.job_starts} starts in all")

    async def _count_starts(self, jobs: Subscription) -> None:
        async for _ in jobs:
            self.findings.job_starts += 1

    async def _kill_and_restart(self, db: Client, nodes: dict[str, NodeProcess]) -> None:
        """Kill the node that leads the most partitions, wait, and restart it."""
        await trio.sleep(self.act_s)
        state = await db.cluster.status()
        self.show(state)
        victim = max(state.nodes, key=lambda node: node.led).name
        self.say(
            f"{len(self._acked)} events published; kill -9 {victim}, which leads most partitions"
        )
        self.findings.longest_ms = 0
        await nodes[victim].kill()
        await trio.sleep(self.act_s)
        self.show(await db.cluster.status())
        self.say(
            f"without {victim}: {len(self._acked)} events published; the longest publish took"
            f" {self.findings.longest_ms} ms"
        )
        await nodes[victim].start()
        began_s = trio.current_time()
        await self._wait_in_sync(db, victim)
        self.findings.healed_ms = round(1000 * (trio.current_time() - began_s))
        self.show(await db.cluster.status())
        self.say(f"{victim} is back: all in sync after {self.findings.healed_ms} ms")

    async def _wait_in_sync(self, db: Client, name: str) -> None:
        """Wait until the node is alive and every partition has a leader and is in sync."""
        with trio.fail_after(_SYNC_TIMEOUT_S):
            while True:
                state = await db.cluster.status()
                alive = {node.name for node in state.nodes if node.state == "alive"}
                if name in alive and not state.behind and not state.leaderless:
                    return
                await trio.sleep(_POLL_S)

    async def _settled(self) -> None:
        """Wait until the group has acked every published event, or the timeout expires."""
        with trio.move_on_after(_TIMEOUT_S):
            while not self._acked <= self._consumed:  # noqa: ASYNC110 - two tasks change these
                await trio.sleep(_POLL_S)

    async def _check(self, db: Client) -> None:
        """Replay the topic and count lost and duplicated events."""
        found = [event.message_id async for event in db.replay(TOPIC, by="offset")]
        self.findings.consumed = len(self._acked & self._consumed)
        self.findings.lost = len(self._acked - set(found))
        self.findings.repeated = len(found) - len(set(found))
