"""A run in which whole machines and racks are lost, while the cluster grows and shrinks (I32).

Each machine has one to three nodes. Before a loss, the run asks status whether that would stop
anything, and then tries every partition to see whether status was right. A `Ledger` judges the
events. In every fifth seed, one founder starts only after the first topics are in use.
"""

from contextlib import suppress
from dataclasses import replace
from itertools import count

import trio

from chronosdb.client import ChronosError
from chronosdb.node.peers.peers import RemovedFromCluster
from chronosdb.node.replication.quorum import DEFAULT_REPLICATION
from chronosdb.wire import partition_for
from tests.simulation.ledger import Ledger

_KIND = "single_point_of_failure"
_RACKS = "abc"
_NODES_MAX = 8
#: The time in which the cluster must settle, and in which it must serve after a loss.
_SETTLE_S = 90
_SERVE_S = 10
#: The further time for a node that has been killed so often that the cluster distrusts it.
_UNSTEADY_S = 900


def with_machines(config, seed):
    """Turn a seed's configuration into one for this kind of run."""
    settings = {
        "fsync": "batch",
        "ack_timeout_ms": 8000,
        "lease_ms": 2000,
        "heartbeat_interval_ms": 500,
        "replica_lag_max_ms": 3000,
        "auto_rebalance": seed % 3 > 0,
    }
    disk_s = min(config.disk_s, 0.005)
    return replace(config, settings={**config.settings, **settings}, disk_s=disk_s, machines=True)


async def scenario(world, trouble_s):
    """Change and strike the cluster for `trouble_s`, and then check the ledger."""
    ledger = Ledger(world)
    fleet = _Fleet(world)
    await fleet.start_founders()
    async with (
        world.connected("application", 30) as application,
        world.connected("operator", _SERVE_S) as operator,
        trio.open_nursery() as consuming,
    ):
        fleet.db = operator.client
        await ledger.create(application.client)
        await fleet.db.create_topic("wide", 3)
        consuming.start_soon(ledger.consume, application.client)
        async with trio.open_nursery() as publishing:
            publishing.start_soon(ledger.publish, application.client)
            await fleet.start_late_founder()
            if world.seed % 2:  # Such a cluster can shrink from the start.
                await fleet.add(fleet.new_site(), 2)
                await fleet.settle()
            until_s = trio.current_time() + trouble_s
            while trio.current_time() < until_s:
                await fleet.change()
                await fleet.settle()
                await fleet.strike()
            world.calm.set()
        await ledger.check(application.client)
        await fleet.check_replication()
        consuming.cancel_scope.cancel()
    await fleet.kill(world.computers)


class _Fleet:
    """The machines of a run. The world's computers are their nodes."""

    def __init__(self, world):
        self._world = world
        self._rng = world.rng("machines")
        self._numbers = count(1)
        self._has_racks = self._rng.random() < 0.7
        #: The founder that starts late, if any.
        self._late = None
        self.db = None
        for one in world.computers:
            one.settings |= self.new_site()

    def new_site(self):
        rack = self._rng.choice(_RACKS) if self._has_racks else ""
        return {"machine": f"m{next(self._numbers)}", "rack": rack}

    def _domains(self, kind):
        """Return the nodes of each machine, or of each rack."""
        found = {}
        for one in self._world.computers:
            if name := one.settings[kind]:
                found.setdefault(name, []).append(one)
        return found

    async def start_founders(self):
        founders = self._world.computers
        if self._world.seed % 5 == 4:
            self._late = self._world.rng("late founder").choice(founders)
            self._world.trace.fault("founder late", self._late.name)
            for one in founders:
                one.settings["bootstrap"] = "majority"
        await self.start([one for one in founders if one is not self._late])

    async def start_late_founder(self):
        """Start the missing founder, while topics are created before and during its start."""
        if self._late is None:
            return
        rng = self._world.rng("late start")
        await trio.sleep(rng.choice((0, 2, 20)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.start, [self._late])
            for number in range(2):
                await self._insist(self.db.create_topic, f"early-{number}")
                await trio.sleep(rng.uniform(0, 0.5))
        await self.check_replication()
        await self.settle()

    async def start(self, nodes):
        for one in nodes:
            one.launch()
        with trio.fail_after(_SETTLE_S):
            for one in nodes:
                await one.settled()

    async def kill(self, nodes, *refusals):
        for one in nodes:
            for error in await one.failure() if one.died else ():
                if not isinstance(error, refusals):
                    self._world.violation(f"{one.name} died: {error!r}")
            await one.lose_power(self._rng)

    # ---- growing and shrinking ---------------------------------------------------------------

    async def change(self):
        """Add or remove a machine or a worker. Sometimes a machine is lost in the middle of that."""
        machines = self._domains("machine")
        nodes = self._rng.choice(list(machines.values()))
        changes = {}
        if len(self._world.computers) < _NODES_MAX:
            site = {key: nodes[0].settings[key] for key in ("machine", "rack")}
            changes["machine added"] = lambda: self.add(self.new_site(), self._rng.randint(1, 3))
            changes["worker added"] = lambda: self.add(site, 1)
        if len(machines) > 3:
            changes["machine removed"] = lambda: self._remove(nodes)
        if len(nodes) > 1:
            changes["worker removed"] = lambda: self._remove(nodes[-1:])
        if not changes:
            return
        [kind] = self._rng.choices(list(changes), [1 if "added" in one else 3 for one in changes])
        self._world.trace.fault(kind)
        others = [one for one in machines.values() if one is not nodes]
        async with trio.open_nursery() as nursery:
            if self._rng.random() < 0.4:
                nursery.start_soon(self._interrupt, self._rng.choice(others))
            await changes[kind]()

    async def _interrupt(self, nodes):
        await trio.sleep(self._rng.uniform(0, 3))
        self._world.trace.fault("machine lost during a change", nodes[0].settings["machine"])
        await self.kill(nodes)
        await trio.sleep(self._rng.choice((0.2, 4)))
        await self.start(nodes)

    async def add(self, site, workers):
        added = [
            self._world.add_computer(self._world.next_name(), without="") for _ in range(workers)
        ]
        for one in added:
            one.settings |= site
            await self._insist(self.db.cluster.add, one.name, self._world.peer_address(one.name))
        await self.start(added)
        if not self._world.swarm.settings["auto_rebalance"] and self._rng.random() < 0.7:
            await self._insist(self.db.cluster.rebalance)

    async def _remove(self, nodes):
        for one in nodes:
            await self._insist(self.db.cluster.drain, one.name)
        for one in nodes:
            with trio.fail_after(_SETTLE_S):
                while await self._insist(self.db.cluster.remove, one.name):  # noqa: ASYNC110
                    await trio.sleep(0.5)
            await self.kill([one], RemovedFromCluster)
            self._world.computers.remove(one)

    async def _insist(self, call, *arguments):
        """Repeat a command until it succeeds, as an operator does."""
        with trio.fail_after(_SETTLE_S):
            while True:
                try:
                    return await call(*arguments)
                except ChronosError as error:
                    self._world.trace.say("refused:", error)
                    await trio.sleep(0.5)

    # ---- judging -----------------------------------------------------------------------------

    async def settle(self):
        """Wait until nothing is left to repair, and nothing has moved for two rounds of votes."""
        faults = ["no status"]
        calm = 0
        with trio.move_on_after(_SETTLE_S) as limit:
            latest_s = limit.deadline + _UNSTEADY_S
            while calm < 3:
                await trio.sleep(1)
                with suppress(ChronosError):
                    status = await self.db.cluster.status()
                    if {one.kind for one in status.problems} == {"node_unsteady"}:
                        limit.deadline = min(latest_s, trio.current_time() + _SETTLE_S)
                    faults = list(self._faults(status))
                    calm = 0 if faults else calm + 1
        if calm < 3:
            self._world.violation(f"I32: the cluster does not settle: {faults}")

    def _faults(self, status):
        if status.problems or status.moving:
            yield f"{status.moving} moves, and {[one.message for one in status.problems]}"
        sites = {one.name: one.settings for one in self._world.computers}
        voters = [one.name for one in status.nodes if one.votes]
        topics = self._world.metadata_view().topics.values()
        placed = [replicas for topic in topics for replicas in topic.replicas]
        for nodes in (voters, *placed):
            if len({sites[name]["machine"] for name in nodes}) < max(3, len(nodes)):
                yield f"{nodes} are too few, or share a machine"
        if len(self._domains("rack")) < 3:
            return
        for nodes in (
            (voters, *placed) if self._world.swarm.settings["auto_rebalance"] else [voters]
        ):
            racks = [sites[name]["rack"] for name in nodes]
            if 2 * max(map(racks.count, racks)) >= len(racks):
                yield f"one rack has half of {nodes}"

    async def check_replication(self):
        """End the run if a topic lacks the default replication. The cluster would never settle."""
        for topic in await self._insist(self.db.topics):
            replicas = topic.settings["replication"]
            assert replicas == DEFAULT_REPLICATION, f"I32: {topic.name} has {replicas} replicas"

    async def strike(self):
        """Cut the power of a machine or rack, and check that status has foretold what follows."""
        kind = self._rng.choice(("machine", "rack") if self._has_racks else ("machine",))
        name, nodes = self._rng.choice(list(self._domains(kind).items()))
        status = await self._insist(self.db.cluster.status)
        risks = [one.message for one in status.notices if one.kind == _KIND]
        is_foretold = any(f"the loss of {kind} {name} " in message for message in risks)
        self._world.trace.fault(f"{kind} lost, {'fatally' if is_foretold else 'harmlessly'}", name)
        topics = self._world.metadata_view().topics.values()
        await self.kill(nodes)
        stopped = await self._stopped_partitions(topics)
        if stopped and not is_foretold:
            self._world.violation(f"I32: the loss of {kind} {name} stops {stopped} unannounced")
        if is_foretold and not stopped:
            self._world.violation(f"I32: status warns of {kind} {name}, whose loss stops nothing")
        if not stopped and self._rng.random() < 0.3:
            with suppress(ChronosError):
                await self.db.create_topic(f"late-{next(self._numbers)}")
        await self.start(nodes)
        await self.settle()

    async def _stopped_partitions(self, topics):
        """Return the partitions that commit no write in time."""
        stopped = []

        async def probe(topic, partition):
            keys = (b"%d" % number for number in count())
            key = next(
                key for key in keys if partition_for(key, b"", topic.partitions) == partition
            )
            try:
                await self.db.publish(topic.name, b"", key=key, after="300d")
            except ChronosError:
                stopped.append(f"{topic.name}/{partition}")

        async with trio.open_nursery() as nursery:
            for topic in topics:
                for partition in range(topic.partitions):
                    nursery.start_soon(probe, topic, partition)
        return stopped
