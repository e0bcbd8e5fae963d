"""Cluster administration operations, which are idempotent and work on any node.

They record the desired state in the metadata. The active controller carries it out.
"""

from collections.abc import Sequence

from chronosdb.node.configuration.setting_kinds import read_dialled
from chronosdb.node.configuration.worker_addresses import worker_number
from chronosdb.node.controller import reassignment_plan
from chronosdb.node.controller.changes import in_batches
from chronosdb.node.controller.failure_domains import outages
from chronosdb.node.controller.forced_removal import removal_obstacle
from chronosdb.node.controller.topic_updates import update_topic
from chronosdb.node.controller.voters import all_voters_up, best_voters, replacement_voter
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.raft import (
    AdmitNode,
    AlterPartitions,
    ClusterView,
    Move,
    NodeInfo,
    NodeState,
    PartitionChange,
    PlanMoves,
    RemoveNode,
    SetMachine,
    SetNodeState,
    TopicInfo,
)
from chronosdb.raft.machine.names import name_problem
from chronosdb.raft.machine.sites import sites_of
from chronosdb.wire.errors import Conflict, InvalidArgument, NotFound


class Operations:
    """Administers nodes and replica placement. Failures raise ChronosError with a remedy."""

    def __init__(
        self, metadata: Metadata, *, of_workers: bool = False, voters_max: int = 0
    ) -> None:
        self._metadata = metadata
        #: The nodes are workers of one supervisor, which reuses their names at each start.
        self._of_workers = of_workers
        self._voters_max = voters_max

    async def add_node(
        self, node: str, peer_address: str, rack: str = "", machine: str = ""
    ) -> None:
        """Admit a node at `peer_address`. The node may be started before or after this call.

        For a known node, update the address, and the rack and machine if they are given.

        Raises:
            Conflict: the name belongs to a removed node, the address is in use, or the cluster
                consists of workers.
            InvalidArgument: peers could not connect to such an address.
        """
        if self._of_workers and worker_number(node) is None:
            raise Conflict(
                f"cannot add node {node}: this cluster consists of the workers of one machine;"
                " to grow it, start with more workers, or set initial_cluster to begin a cluster"
            )
        try:
            address = read_dialled(peer_address)
        except ValueError as error:
            raise InvalidArgument(f"invalid peer address of node {node}: {error}") from None
        nodes = (await self._metadata.read()).nodes
        for other in nodes.values():
            if other.node != node and other.peer_address == str(address) and not other.has_left:
                # Reusing the address would cut off the node that has it.
                raise Conflict(f"peer address {address} is already used by node {other.node}")
        if machine and (
            problem := name_problem("machine", machine)
        ):  # Before the node is admitted.
            raise InvalidArgument(problem)
        known_rack = nodes[node].rack if node in nodes else ""
        await self._metadata.submit(AdmitNode(node, str(address), rack or known_rack))
        if machine:
            await self._metadata.submit(SetMachine(node, machine))

    async def drain_node(self, node: str) -> int:
        """Start moving a node's leaderships and replicas away; return its current replica count.

        Raises:
            NotFound: there is no such node.
        """
        await self._drain(node)
        return reassignment_plan.replica_count(self._metadata.view, node)

    async def undrain_node(self, node: str) -> None:
        """Stop draining a node, and allow new replicas on it. Raises NotFound."""
        info = await self._node(node)
        if info.state in reassignment_plan.LEAVING:
            await self._metadata.submit(SetNodeState(node, info.incarnation, NodeState.ALIVE.value))

    async def remove_node(self, node: str, *, force: bool = False) -> int:
        """Remove a node permanently, and return the number of replicas that it still holds.

        0 means that the node is removed. Otherwise it is draining: call again. `force` abandons the
        replicas of a node that will never return, and loses the records that only it had.

        Raises:
            Conflict: no node can take its replicas, it is a needed Raft voter, or a worker process.
            NotFound: the node is unknown.
        """
        if self._of_workers and worker_number(node) is not None:
            raise Conflict(
                f"cannot remove {node}: it is a worker, and a removed name can never be reused;"
                " instead restart with fewer workers"
            )
        view = await self._metadata.read()
        info = view.nodes.get(node)
        if info is None and node not in view.voters:
            raise _unknown(node)
        if info is not None and info.has_left:
            return 0
        if reassignment_plan.replica_count(view, node):
            await (self.give_up([node]) if force else self._drain_to_remove(view, node))
            view = self._metadata.view
            if reassignment_plan.replica_count(view, node):
                return reassignment_plan.replica_count(view, node)
        await self._remove_empty(view, node)
        return 0

    async def _remove_empty(self, view: ClusterView, node: str) -> None:
        """Remove a node that has no replicas. Begin again if the controller moves a vote meanwhile."""
        while True:
            try:
                await self._take_vote(view, node)
                await self._metadata.submit(RemoveNode(node))
            except Conflict:
                before = view
                view = await self._metadata.read()
                if view.voters_base == before.voters_base:
                    raise
            else:
                return

    def departure_warning(self, name: str, *, is_removal: bool) -> str:
        """Say what holds up a drain, or whose loss would stop something after it or a removal."""
        view = self._metadata.view
        members = [info for info in view.nodes.values() if not info.has_left]
        leaving = {info.node for info in members if name in {info.node, info.machine}}
        sites = sites_of(info for info in members if not (is_removal and info.node in leaving))
        if self._of_workers or not leaving or not sites:
            return ""
        voters = set(view.voters)
        if is_removal:
            voters = best_voters(sites, voters & sites.keys(), most=self._voters_max)
        outcomes = reassignment_plan.drained(view, leaving)
        stuck = next((topic for topic, after in outcomes if not leaving.isdisjoint(after)), None)
        if stuck is not None and not is_removal:
            return (
                f"the drain of {name} waits, because no other node can take its replicas of topic"
                f" {stuck.name!r}; add or start a node, or lower the topic's replication"
            )
        found = outages(sites, voters, outcomes)
        if not found:
            return ""
        others = f" ({len(found) - 1} more in `chronos cluster status`)" if found[1:] else ""
        return f"once {name} is {'removed' if is_removal else 'drained'}, {found[0].describe()}{others}"

    async def _drain_to_remove(self, view: ClusterView, node: str) -> None:
        stuck = reassignment_plan.immovable(view, node)
        if stuck is not None:
            raise Conflict(
                f"cannot remove {node}: topic {stuck.name!r} needs {len(stuck.replicas[0])}"
                " replicas, and too few other nodes are alive; add a node, lower its replication,"
                f" or use --force if {node} is gone for good"
            )
        await self._drain(node)

    async def give_up(self, nodes: Sequence[str]) -> None:
        """Declare nodes lost for good, and move their partitions without them."""
        for node in nodes:
            if node in self._metadata.view.nodes:
                await self._drain(node, NodeState.LOST)
        for node in nodes:
            moves, losses = reassignment_plan.evacuated(self._metadata.view, node)
            for command in in_batches(PlanMoves, moves):
                await self._metadata.submit(command)
            for command in in_batches(AlterPartitions, losses):
                await self._metadata.submit(command)

    def forced_removal_warning(self, name: str) -> str:
        """Say what the removal by force of a machine or node waits for, if it cannot end by itself."""
        view = self._metadata.view
        lost = {info.node for info in view.nodes.values() if name in {info.node, info.machine}}
        obstacle = removal_obstacle(view, lost)
        return f"the removal of {name} waits for {obstacle}" if obstacle else ""

    async def _take_vote(self, view: ClusterView, node: str) -> None:
        """Remove `node` from the Raft voters, and promote another node if one is available."""
        if node in view.voters:
            # With a voter down, adding first would only enlarge the majority.
            if all_voters_up(view):
                await self._replace_voter(node)
            if self._metadata.leader == node:
                await self.transfer_metadata(self._transfer_target(self._metadata.view, node))
            await self._metadata.change_voters(remove=node)
        await self._replace_voter(node)

    async def _replace_voter(self, leaving: str) -> None:
        replacement = replacement_voter(self._metadata.view, leaving, self._voters_max)
        if replacement is not None:
            await self._metadata.change_voters(add=replacement)

    def _transfer_target(self, view: ClusterView, node: str) -> str:
        for voter in view.voters:
            info = view.nodes.get(voter)
            if voter != node and info is not None and info.state is NodeState.ALIVE:
                return voter
        raise Conflict(
            f"cannot remove node {node}: it is the only voter that is alive; add a node first"
        )

    async def transfer_metadata(self, to: str) -> None:
        """Transfer the Raft leadership to voter `to`. Raises Timeout."""
        await self._metadata.transfer(to)

    async def transfer_partition(self, topic: str, partition: int, to: str) -> None:
        """Make node `to` a partition's preferred leader. It leads as soon as it is in sync.

        Raises:
            NotFound: there is no such partition.
            InvalidArgument: the node has no replica of the partition.
        """
        info = await self._partition(topic, partition)
        replicas = info.target(partition) or info.replicas[partition]
        if to not in replicas:
            raise InvalidArgument(
                f"node {to} holds no replica of {topic}/{partition}; choose one of"
                f" {', '.join(replicas)}"
            )
        target = (to, *(node for node in replicas if node != to))
        await self._metadata.submit(PlanMoves((Move(topic, partition, target),)))

    async def rebalance(self) -> int:
        """Spread all partitions over the live nodes, and return the number still to move."""
        moves = reassignment_plan.rebalanced(await self._metadata.read())
        for command in in_batches(PlanMoves, moves):
            await self._metadata.submit(command)
        return reassignment_plan.unfinished(self._metadata.view)

    async def cancel_moves(self) -> None:
        """Cancel all partition reassignments. Those needed to drain a node will start again."""
        moves = reassignment_plan.cancelled(await self._metadata.read())
        for command in in_batches(PlanMoves, moves):
            await self._metadata.submit(command)

    async def set_replication(self, topic: str, replication: int) -> None:
        """Start changing the replica count of a topic and its dead-letter topic.

        Raises:
            NotFound: there is no such topic.
            InvalidArgument: there are too few nodes, or the count contradicts the topic's settings.
        """
        await update_topic(self._metadata, topic, {"replication": replication})

    async def elect_unclean(self, topic: str, partition: int, to: str) -> None:
        """Make node `to` the leader even if it is out of sync, losing the records it lacks.

        Raises:
            NotFound: there is no such partition.
            InvalidArgument: the node has no replica of the partition.
        """
        info = await self._partition(topic, partition)
        version = info.versions[partition]
        replicas = info.replicas[partition]
        change = PartitionChange(
            topic, partition, version, to, replicas, (to,), unclean=True, anew=True
        )
        await self._metadata.submit(AlterPartitions((change,)))

    async def moves_left(self) -> int:
        """Return the number of unfinished reassignments."""
        return reassignment_plan.unfinished(await self._metadata.read())

    async def _drain(self, node: str, state: NodeState = NodeState.DRAINING) -> None:
        """Set a node's state to draining or lost, so that its replicas move to other nodes.

        Retry until the node is in either state. The controller may change the state concurrently:
        for example, it changes lost to draining if the node is alive.
        """
        info = await self._node(node)
        while info.state is not state:
            await self._metadata.submit(SetNodeState(node, info.incarnation, state.value))
            info = await self._node(node)
            if info.state in reassignment_plan.LEAVING:
                return

    async def _node(self, node: str) -> NodeInfo:
        info = (await self._metadata.read()).nodes.get(node)
        if info is None or info.has_left:
            raise _unknown(node)
        return info

    async def _partition(self, topic: str, partition: int) -> TopicInfo:
        info = (await self._metadata.read()).topics.get(topic)
        if info is None or not 0 <= partition < info.partitions:
            raise NotFound(f"there is no partition {partition} of topic {topic!r}")
        return info


def _unknown(node: str) -> NotFound:
    return NotFound(f"there is no node {node!r} in this cluster")
