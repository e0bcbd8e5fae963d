"""Applies a request that names a machine to each of the machine's nodes."""

from chronosdb.node.configuration.worker_addresses import start_order
from chronosdb.node.controller.operations import Operations
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.raft import ClusterView, NodeInfo, NodeState
from chronosdb.wire.errors import Conflict, NotFound

_LEAVING = frozenset({NodeState.DRAINING, NodeState.LOST})


class Machines:
    """Adds, drains and removes machines. A name that is no machine's stands for that node alone."""

    def __init__(self, metadata: Metadata, operations: Operations) -> None:
        self._metadata = metadata
        self._operations = operations

    async def add(self, name: str, peer_address: str, rack: str, machine: str) -> None:
        """Admit a node, or update a machine's peer address and rack.

        The address is that of the first worker. The supervisor updates those of the others.
        """
        view = await self._metadata.read()
        nodes = [] if machine else _nodes_of(view, name)
        is_node = name in view.nodes and not view.nodes[name].has_left
        first = nodes[0].node if nodes and not is_node else name
        await self._operations.add_node(first, peer_address, rack, machine)
        for node in nodes:
            if node.node != first and node.peer_address and rack not in {"", node.rack}:
                await self._operations.add_node(node.node, node.peer_address, rack)

    async def drain(self, name: str) -> int:
        """Start moving a machine's replicas to other machines; return how many it still holds."""
        names = await self._names(name)
        return sum([await self._operations.drain_node(node) for node in names])

    async def undrain(self, name: str) -> None:
        """Allow replicas on a machine again."""
        for node in await self._names(name):
            await self._operations.undrain_node(node)

    async def remove(self, name: str, *, force: bool) -> int:
        """Remove a machine, and return the number of replicas that it still holds.

        0 means that the machine is removed. Otherwise it is draining: call again.
        """
        view = await self._metadata.read()
        nodes = _nodes_of(view, name)
        if not any(node.machine == name for node in view.nodes.values()):
            return await self._operations.remove_node(name, force=force)
        if not nodes:
            return 0
        serving = [node.node for node in nodes if node.state not in _LEAVING]
        # Drain all first, or a replica or vote would only move to another node of this machine.
        for node in serving:
            await self._operations.drain_node(node)
        try:
            return await self._remove_drained([node.node for node in nodes], force=force)
        except Conflict:
            for node in serving:
                if not self._metadata.view.nodes[node].has_left:
                    await self._operations.undrain_node(node)
            raise

    async def _remove_drained(self, names: list[str], *, force: bool) -> int:
        first, *others = names
        if force and others:
            # A partition may need a leader, which it gets only once all of them are given up.
            await self._operations.give_up(names)
        left = sum([await self._operations.remove_node(node, force=force) for node in others])
        if left:
            # The supervisor stops all workers when the first is removed, so that one goes last.
            return left + await self._operations.drain_node(first)
        return await self._operations.remove_node(first, force=force)

    async def _names(self, name: str) -> list[str]:
        view = await self._metadata.read()
        names = [node.node for node in _nodes_of(view, name)]
        if not names and (name not in view.nodes or view.nodes[name].has_left):
            raise NotFound(f"there is no node {name!r} in this cluster, and no such machine")
        return names or [name]


def _nodes_of(view: ClusterView, machine: str) -> list[NodeInfo]:
    """Return a machine's members, starting with its first worker."""
    nodes = [one for one in view.nodes.values() if one.machine_name == machine and not one.has_left]
    return sorted(nodes, key=lambda node: start_order(node.node, node.peer_address))
