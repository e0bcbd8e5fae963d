"""A simulated operator that moves leaders and replicas and replaces nodes during faults."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Final, final

import trio

from chronosdb.client.administration.cluster import ClusterAdmin
from chronosdb.wire.errors import ChronosError
from tests.proof.recorded import Recorded
from tests.simulation.clients import Actor
from tests.simulation.nemesis import Nemesis
from tests.simulation.supervisor import Supervisor
from tests.simulation.traces import replicas_of
from tests.simulation.world import TOPIC, World

#: The polling interval.
_POLL_S: Final = 0.5


@final
class Operator(Actor):
    """A client that runs random cluster operations, and completes or undoes them at the end."""

    has_to_finish = True

    def __init__(self, world: World, name: str, nemesis: Nemesis) -> None:
        super().__init__(world, name)
        self._nemesis = nemesis
        self._topics = count()
        #: The node that is being drained, which must be undrained later.
        self._drained: str | None = None
        #: The outgoing and incoming nodes of a replacement in progress.
        self._leaving: Supervisor | None = None
        self._coming = ""
        self._replaced = False

    async def work(self) -> None:
        async with self.world.connected(self.name, 5.0) as db:
            while await self.pause(self.world.swarm.operated_s):
                with suppress(ChronosError):
                    await self._operate(db)
        async with self.world.connected(self.name, 5.0) as db:
            while not await self._tidied_up(db.client.cluster):  # noqa: ASYNC110 - polling
                await trio.sleep(_POLL_S)

    async def _operate(self, db: Recorded) -> None:
        cluster = db.client.cluster
        to = self.random.choice(self.world.computers).name
        partition = self.random.randrange(self.world.swarm.partitions)
        actions: list[tuple[float, str, Callable[[], Awaitable[object]]]] = [
            (4, "transfer", lambda: cluster.transfer(to, topic=TOPIC, partition=partition)),
            (2, "transfer metadata", lambda: cluster.transfer(to)),
            (2, "rebalance", cluster.rebalance),
            (1, "cancel moves", lambda: cluster.rebalance(cancel=True)),
            (2, "set replication", lambda: self._set_replication(cluster)),
            (2, "drain", lambda: self._drain(cluster, to)),
            (2, "create topic", lambda: self._create_topic(db)),
            (2, "replace", lambda: self._replace(cluster)),
        ]
        [(_, what, action)] = self.random.choices(actions, [weight for weight, _, _ in actions])
        self.world.trace.fault(f"operator: {what}", to)
        try:
            await action()
        except ChronosError as error:
            self.world.trace.say("refused:", error)
            raise

    async def _set_replication(self, cluster: ClusterAdmin) -> None:
        least = max(2, self.world.swarm.topic["min_insync"])
        await cluster.set_replication(TOPIC, self.random.randint(least, 3))

    async def _create_topic(self, db: Recorded) -> None:
        """Create a topic and publish to it."""
        name = f"extra-{next(self._topics)}"
        await db.create_topic(name, self.random.choice((1, 3)))
        await db.publish(name, b"first", message_id="first")

    async def _drain(self, cluster: ClusterAdmin, node: str) -> None:
        if self._drained is not None:
            await cluster.drain(self._drained, undo=True)
            self._drained = None
        elif self._leaving is None:
            self._drained = node
            await cluster.drain(node)

    # ---- replacing a node --------------------------------------------------------------------

    async def _replace(self, cluster: ClusterAdmin) -> None:
        """Start or continue replacing a node, which either leaves cleanly or loses its disk."""
        if self._leaving is None and not self._replaced and self._drained is None:
            self._replaced = True
            self._coming = self.world.next_name()
            await self._begin_replacing(cluster)
        elif self._leaving is not None:
            await self._continue_replacing(cluster)

    async def _begin_replacing(self, cluster: ClusterAdmin) -> None:
        self._leaving = supervisor = self.random.choice(self._nemesis.supervisors)
        supervisor.leaves = True
        min_insync: int = self.world.swarm.topic["min_insync"]
        is_spare = min_insync > 1 and self.world.bad_disk in {"", supervisor.computer.name}
        if self.random.random() < 0.5 and is_spare and self._others_hold_all(supervisor):
            self.world.trace.say(supervisor.computer.name, "is lost with its disk")
            # Data that was on two disks is on only one until it is replicated again.
            self.world.copies = 1
            await self._nemesis.remove_node(supervisor)
        await self._continue_replacing(cluster)

    def _others_hold_all(self, supervisor: Supervisor) -> bool:
        """Return whether every other node has opened all replicas assigned to it.

        A node that was down when a topic was created cannot tell a replica that it never had from
        one that it lost.
        """
        view = self.world.metadata_view()
        held = {
            (one.name, identity.topic, identity.partition)
            for one in self.world.computers
            for identity, _, _ in replicas_of(one)
        }
        return view is not None and held.issuperset(
            (node, topic.name, partition)
            for topic in view.topics.values()
            for partition, replicas in enumerate(topic.replicas)
            for node in replicas
            if node != supervisor.computer.name
        )

    async def _continue_replacing(self, cluster: ClusterAdmin) -> None:
        supervisor = self._leaving
        assert supervisor is not None
        name = supervisor.computer.name
        if self._coming:
            await cluster.add(self._coming, self.world.peer_address(self._coming))
            coming, self._coming = self._coming, ""
            await self._nemesis.add_node(self.world.add_computer(coming, without=name))
        gone = supervisor not in self._nemesis.supervisors
        if await cluster.remove(name, force=gone) == 0:
            self.world.trace.say(name, "is removed")
            if not gone:
                await self._nemesis.remove_node(supervisor)
            self._leaving = None

    async def _tidied_up(self, cluster: ClusterAdmin) -> bool:
        """Try to finish any replacement and undo any drain. Return whether both are done."""
        try:
            if self._leaving is not None:
                await self._continue_replacing(cluster)
            if self._drained is not None:
                await cluster.drain(self._drained, undo=True)
                self._drained = None
            if self._leaving is None:
                # Cancelling earlier would stop the reassignments that the removal needs.
                await cluster.rebalance(cancel=True)
        except ChronosError as error:
            self.world.trace.say("cleanup failed, will retry:", error)
        return self._leaving is None and self._drained is None
