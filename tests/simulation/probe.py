"""A publisher that measures what one fault costs: its waits for acks, and the changes of leader."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Final, final

import trio

from chronosdb.raft import NodeState
from chronosdb.wire import partition_for
from chronosdb.wire.errors import ChronosError
from tests.proof.recorded import Recorded
from tests.simulation.traces import check_deliverers
from tests.simulation.world import World

_TOPIC: Final = "probe"
_PAUSE_S: Final = 0.2
_TIMEOUT_S: Final = 25.0
_SETTLE_S: Final = 60.0
#: After a fault, peers have dialled each other again within this time.
_REDIAL_S: Final = 2.0
_SAMPLE_S: Final = 0.02


@dataclass(slots=True)
class Cost:
    """What a fault has cost."""

    #: The longest time from a publish to its ack, with the client's retries.
    wait_s: float = 0.0
    #: The elections of each partition, other than returns to a more preferred replica, and moves
    #: away from a node that earlier faults had left unsteady.
    elections: Counter[int] = field(default_factory=Counter)

    @property
    def most_elections(self) -> int:
        return max(self.elections.values(), default=0)


@final
class Probe:
    """A client of a topic with default settings, which has as many partitions as there are nodes."""

    def __init__(self, world: World, db: Recorded) -> None:
        self._world = world
        self._db = db
        self._partitions = world.swarm.nodes

    async def measure(
        self, fault: Callable[[], Awaitable[None]], event_bytes: int, partitions: int | None = None
    ) -> Cost:
        """Publish to each partition, or to the first `partitions`, for as long as `fault` runs."""
        cost = Cost()
        over = trio.Event()
        async with trio.open_nursery() as watching:
            watching.start_soon(self._watch_leaders, cost)
            async with trio.open_nursery() as publishing:
                for partition in range(partitions or self._partitions):
                    publishing.start_soon(self._publish_until, over, partition, event_bytes, cost)
                await fault()
                over.set()
            watching.cancel_scope.cancel()
        return cost

    async def prepare(self) -> None:
        """Wait until the cluster has recovered from earlier faults, and connect to each leader."""
        with trio.fail_after(_SETTLE_S):
            await self._db.create_topic(_TOPIC, self._partitions)
            while not self._is_settled():  # noqa: ASYNC110 - polls the nodes
                await trio.sleep(0.25)
            await trio.sleep(_REDIAL_S)
            for partition in range(self._partitions):
                await self._publish(partition, 0)

    def _is_settled(self) -> bool:
        view = self._world.metadata_view()
        return (
            view is not None
            and all(one.serves for one in self._world.computers)
            and all(node.state is NodeState.ALIVE for node in view.nodes.values())
            and all(
                set(isr) == set(replicas)
                for topic in view.topics.values()
                for isr, replicas in zip(topic.isrs, topic.replicas, strict=True)
            )
        )

    async def _publish_until(self, over: trio.Event, partition: int, size: int, cost: Cost) -> None:
        await trio.sleep(0.001)  # The fault begins first.
        while not over.is_set():
            began_s = trio.current_time()
            await self._publish(partition, size)
            cost.wait_s = max(cost.wait_s, trio.current_time() - began_s)
            await trio.sleep(_PAUSE_S)

    async def _publish(self, partition: int, size: int) -> None:
        """Publish one event, and repeat that until it is acknowledged."""
        keys = (str(n).encode() for n in count())
        key = next(one for one in keys if partition_for(one, b"", self._partitions) == partition)
        name = f"probe.{partition}.{self._world.recorder.lines}"
        payload = self._world.rng(name).randbytes(size)
        with trio.fail_after(4 * _TIMEOUT_S):
            while True:
                with suppress(ChronosError):
                    await self._db.publish(_TOPIC, payload, message_id=name, key=key)
                    return
                await trio.sleep(_PAUSE_S)

    async def _watch_leaders(self, cost: Cost) -> None:
        #: The epoch and the leader that each partition had last.
        known: dict[int, tuple[int, str]] = {}
        modes = [one.node.mode for one in self._world.computers if one.serves]
        unsteady = {name for mode in modes for name in mode.controller.unsteady()}
        while True:
            check_deliverers(self._world)
            view = self._world.metadata_view()
            topic = view.topics.get(_TOPIC) if view is not None else None
            for partition, leader in enumerate(topic.leaders if topic is not None else ()):
                epoch = topic.epochs[partition]
                if leader and epoch > known.setdefault(partition, (epoch, leader))[0]:
                    _, former = known[partition]
                    known[partition] = epoch, leader
                    rank = topic.replicas[partition].index
                    has_returned = rank(leader) < rank(former)
                    cost.elections[partition] += not (has_returned or former in unsteady)
            await trio.sleep(_SAMPLE_S)


@asynccontextmanager
async def probing(world: World) -> AsyncIterator[Probe]:
    """Connect a probe to a cluster that is well."""
    async with world.connected("probe", _TIMEOUT_S) as db:
        probe = Probe(world, db)
        await probe.prepare()
        yield probe
