"""What operators do with a cluster, asked of any node. Each is safe to ask again; progress is in the view.

They only note what is wanted. The controller does it, whichever node that is by then.
"""

from __future__ import annotations

from chronosdb.node.configuration.setting_kinds import read_dialled
from chronosdb.node.configuration.worker_addresses import worker_number
from chronosdb.node.controller import reassignment_plan
from chronosdb.node.controller.changes import in_batches
from chronosdb.node.controller.topic_updates import update_topic
from chronosdb.node.controller.voters import all_voters_up, replacement_voter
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
    SetNodeState,
    TopicInfo,
)
from chronosdb.wire.errors import Conflict, InvalidArgument, NotFound


class Operations:
    """Those of one node's metadata. All raise ChronosError with what to do."""

    def __init__(
        self, metadata: Metadata, *, of_workers: bool = False, voters_max: int = 0
    ) -> None:
        self._metadata = metadata
        #: The nodes are workers of one: their names are needed again at its next start.
        self._of_workers = of_workers
        self._voters_max = voters_max

    async def add_node(self, node: str, peer_address: str, rack: str = "") -> None:
        """Let a node in that is reached at `peer_address`; it may be started before or after.

        One that is known has moved there; it keeps its rack, unless another is given.

        Raises:
            Conflict: a node of that name was removed, or another node is reached there, or the nodes are
                workers, among whom there can be no others.
            InvalidArgument: nobody can dial the address.
        """
        if self._of_workers and worker_number(node) is None:
            raise Conflict(
                f"the nodes here are workers of one machine, and {node} could not join them: for"
                " more of them, start with more workers"
            )
        try:
            address = read_dialled(peer_address)
        except ValueError as error:
            raise InvalidArgument(f"the peer address of node {node}: {error}") from None
        nodes = (await self._metadata.read()).nodes
        for other in nodes.values():
            if other.node != node and other.peer_address == str(address) and not other.has_left:
                # All others would look for this one there, and one that serves would be cut off.
                raise Conflict(f"{address} is where node {other.node} is reached: is it a slip?")
        known_rack = nodes[node].rack if node in nodes else ""
        await self._metadata.submit(AdmitNode(node, str(address), rack or known_rack))

    async def drain_node(self, node: str) -> int:
        """Have a node give away what it leads and holds; returns how many partitions it still holds.

        Raises:
            NotFound: there is no such node.
        """
        await self._drain(node)
        return reassignment_plan.replica_count(self._metadata.view, node)

    async def undrain_node(self, node: str) -> None:
        """Let a node keep what it still has, and get more. Raises NotFound."""
        info = await self._node(node)
        if info.state in reassignment_plan.LEAVING:
            await self._metadata.submit(SetNodeState(node, info.incarnation, NodeState.ALIVE.value))

    async def remove_node(self, node: str, *, force: bool = False) -> int:
        """Remove a node for good; returns how many partitions it still holds: 0, and it is removed.

        Otherwise it is being drained: ask again. With `force` what it holds is given up: for a node
        that never comes back. Partitions of which it alone had everything lose that.

        Raises:
            Conflict: its partitions have nowhere to go, or it cannot be spared as a voter now, or it is a
                worker.
            NotFound: there never was such a node: by mistake a name would be lost for good.
        """
        if self._of_workers and worker_number(node) is not None:
            raise Conflict(
                f"{node} is a worker, and none could be started under its name again: drain it, wait"
                " until it holds nothing, stop, and start with fewer workers"
            )
        view = await self._metadata.read()
        info = view.nodes.get(node)
        if info is None and node not in view.voters:
            raise _unknown(node)
        if info is not None and info.has_left:
            return 0
        if reassignment_plan.replica_count(view, node):
            await (self._evacuate(view, node) if force else self._drain_to_remove(view, node))
            view = self._metadata.view
            if reassignment_plan.replica_count(view, node):
                return reassignment_plan.replica_count(view, node)
        await self._take_vote(view, node)
        await self._metadata.submit(RemoveNode(node))
        return 0

    async def _drain_to_remove(self, view: ClusterView, node: str) -> None:
        stuck = reassignment_plan.immovable(view, node)
        if stuck is not None:
            raise Conflict(
                f"topic {stuck.name!r} keeps {len(stuck.replicas[0])} copies, and there are not so"
                f" many other nodes alive: add a node, lower its replication, or use force if"
                f" {node} is gone for good"
            )
        await self._drain(node)

    async def _evacuate(self, view: ClusterView, node: str) -> None:
        if node in view.nodes:
            await self._drain(node, NodeState.LOST)
            view = self._metadata.view
        moves, losses = reassignment_plan.evacuated(view, node)
        for command in in_batches(PlanMoves, moves):
            await self._metadata.submit(command)
        for command in in_batches(AlterPartitions, losses):
            await self._metadata.submit(command)

    async def _take_vote(self, view: ClusterView, node: str) -> None:
        """Move the vote of `node` to another node, if one can take it."""
        if node in view.voters:
            # With a voter down, adding first would only enlarge the majority.
            if all_voters_up(view):
                await self._replace_voter(node)
            if self._metadata.leader == node:
                await self.transfer_metadata(self._heir(self._metadata.view, node))
            await self._metadata.change_voters(remove=node)
        await self._replace_voter(node)

    async def _replace_voter(self, leaving: str) -> None:
        replacement = replacement_voter(self._metadata.view, leaving, self._voters_max)
        if replacement is not None:
            await self._metadata.change_voters(add=replacement)

    def _heir(self, view: ClusterView, node: str) -> str:
        for voter in view.voters:
            info = view.nodes.get(voter)
            if voter != node and info is not None and info.state is NodeState.ALIVE:
                return voter
        raise Conflict(f"{node} is the only voter that is alive: add a node first")

    async def transfer_metadata(self, to: str) -> None:
        """Have another voter lead the metadata. Raises Timeout if it does not come to that."""
        await self._metadata.transfer(to)

    async def transfer_partition(self, topic: str, partition: int, to: str) -> None:
        """Prefer a replica as the leader from now on: it leads as soon as it is in sync.

        Raises:
            NotFound: there is no such partition.
            InvalidArgument: it holds no copy.
        """
        info = await self._partition(topic, partition)
        replicas = info.target(partition) or info.replicas[partition]
        if to not in replicas:
            raise InvalidArgument(
                f"{to} holds no copy of {topic}/{partition}; {', '.join(replicas)} do"
            )
        target = (to, *(node for node in replicas if node != to))
        await self._metadata.submit(PlanMoves((Move(topic, partition, target),)))

    async def rebalance(self) -> int:
        """Spread all partitions over the nodes that are alive; returns how many are to move."""
        moves = reassignment_plan.rebalanced(await self._metadata.read())
        for command in in_batches(PlanMoves, moves):
            await self._metadata.submit(command)
        return reassignment_plan.unfinished(self._metadata.view)

    async def cancel_moves(self) -> None:
        """Leave partitions where they are, new copies that are under way too. Drains go on."""
        moves = reassignment_plan.cancelled(await self._metadata.read())
        for command in in_batches(PlanMoves, moves):
            await self._metadata.submit(command)

    async def set_replication(self, topic: str, replication: int) -> None:
        """Have so many copies of each partition of a topic and its dead-letter topic, in a while.

        Raises:
            NotFound: there is no such topic.
            InvalidArgument: there are not so many nodes, or it contradicts the topic's settings.
        """
        await update_topic(self._metadata, topic, {"replication": replication})

    async def elect_unclean(self, topic: str, partition: int, to: str) -> None:
        """Let a replica lead that was not in sync. What only the others had is lost for good.

        Raises:
            NotFound: there is no such partition.
            InvalidArgument: it holds no copy.
        """
        info = await self._partition(topic, partition)
        version, replicas = info.versions[partition], info.replicas[partition]
        change = PartitionChange(
            topic, partition, version, to, replicas, (to,), unclean=True, anew=True
        )
        await self._metadata.submit(AlterPartitions((change,)))

    async def moves_left(self) -> int:
        """How many partitions are on their way to somewhere else."""
        return reassignment_plan.unfinished(await self._metadata.read())

    async def _drain(self, node: str, state: NodeState = NodeState.DRAINING) -> None:
        """Until it is seen: a controller that had not, yet, may say right behind it that the node is fenced.

        One that is given up and heard after all is drained.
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
