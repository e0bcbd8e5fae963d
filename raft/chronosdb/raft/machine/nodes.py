"""The replicated state of the cluster's nodes."""

from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any, assert_never

from chronosdb.raft import limits
from chronosdb.raft.machine.commands import (
    AdmitNode,
    EnrollNode,
    NodeCommand,
    RegisterIncarnation,
    RegisterNode,
    RemoveNode,
    SetMachine,
    SetNodeState,
)
from chronosdb.raft.machine.names import address_problem, name_problem, quoted
from chronosdb.raft.machine.result import Result, Status
from chronosdb.raft.machine.view import NodeInfo, NodeState

#: The states that SetNodeState accepts. Only RemoveNode sets LEFT.
_SETTABLE = (NodeState.ALIVE, NodeState.FENCED, NodeState.DRAINING, NodeState.LOST)


class Nodes:
    """All nodes by name, including removed ones."""

    def __init__(self) -> None:
        #: Invariant: entries are never deleted.
        self._nodes: dict[str, NodeInfo] = {}
        self._view: Mapping[str, NodeInfo] | None = None

    @property
    def view(self) -> Mapping[str, NodeInfo]:
        """An immutable copy of the nodes, cached until the next change."""
        if self._view is None:
            self._view = MappingProxyType(dict(self._nodes))
        return self._view

    def may_hold(self, node: str) -> bool:
        """Return whether a node may host replicas: it is known and not removed."""
        known = self._nodes.get(node)
        return known is not None and not known.has_left

    def apply(self, command: NodeCommand) -> Result:  # noqa: PLR0911 - one per command
        """Apply a command that adds, updates or removes a node.

        Before a removal, the caller must check that the node is not a voter and hosts no replicas.
        """
        problem = name_problem("node", command.node)
        if problem:
            return Result(Status.INVALID, problem)
        known = self._nodes.get(command.node)
        if known is not None and known.has_left:
            return self._removed(command)
        match command:
            case RegisterNode() | RegisterIncarnation():
                return self._register(command, known)
            case AdmitNode():
                return self._admit(command, known)
            case SetMachine():
                return self._set_machine(command, known)
            case EnrollNode():
                return self._enroll(command, known)
            case SetNodeState():
                return self._set_state(command, known)
            case RemoveNode():
                return self._remove(command, known)
        assert_never(command)

    def _removed(self, command: NodeCommand) -> Result:
        if isinstance(command, RemoveNode):
            return Result(Status.OK)
        detail = f"node {quoted(command.node)} was removed permanently; rejoin under another name"
        return Result(Status.CONFLICT, detail)

    def _register(self, c: RegisterNode | RegisterIncarnation, known: NodeInfo | None) -> Result:
        problem = address_problem(c.address)
        if problem is None and not 0 <= c.incarnation <= limits.INTEGER_MAX:
            problem = f"incarnation {c.incarnation} must be between 0 and {limits.INTEGER_MAX}"
        if problem:
            return Result(Status.INVALID, problem)
        if known is not None and c.incarnation < known.incarnation:
            detail = (
                f"node {quoted(c.node)} has since registered as incarnation {known.incarnation}"
            )
            return Result(Status.CONFLICT, detail)
        # A cluster node stays fenced until the controller receives its heartbeat.
        state = NodeState.FENCED if isinstance(c, RegisterIncarnation) else NodeState.ALIVE
        before = known or NodeInfo(c.node, "", 0, state=state)
        return self._put(replace(before, address=c.address, incarnation=c.incarnation))

    def _admit(self, c: AdmitNode, known: NodeInfo | None) -> Result:
        problem = address_problem(c.peer_address)
        if problem is None and c.rack:
            problem = name_problem("rack", c.rack)
        if problem:
            return Result(Status.INVALID, problem)
        before = known or NodeInfo(c.node, "", 0, state=NodeState.FENCED)
        return self._put(replace(before, peer_address=c.peer_address, rack=c.rack))

    def _set_machine(self, c: SetMachine, known: NodeInfo | None) -> Result:
        problem = name_problem("machine", c.machine) if c.machine else None
        if problem:
            return Result(Status.INVALID, problem)
        if known is None:
            return _missing(c.node)
        return self._put(replace(known, machine=c.machine))

    def _enroll(self, c: EnrollNode, known: NodeInfo | None) -> Result:
        problem = address_problem(c.peer_address) or _directory_id_problem(c.directory_id)
        if problem:
            return Result(Status.INVALID, problem)
        before = known or NodeInfo(c.node, "", 0, state=NodeState.FENCED)
        if before.directory_id not in {"", c.directory_id}:
            detail = (
                f"node {quoted(c.node)} has another data directory; one that lost its disk must"
                " come back under another name"
            )
            return Result(Status.CONFLICT, detail)
        return self._put(replace(before, peer_address=c.peer_address, directory_id=c.directory_id))

    def _set_state(self, c: SetNodeState, known: NodeInfo | None) -> Result:
        if c.state not in _SETTABLE:
            detail = f"node state {quoted(c.state)} must be one of {', '.join(_SETTABLE)}"
            return Result(Status.INVALID, detail)
        if known is None:
            return _missing(c.node)
        if c.incarnation != known.incarnation:
            detail = f"node {quoted(c.node)} is now at incarnation {known.incarnation}"
            return Result(Status.CONFLICT, detail)
        return self._put(replace(known, state=NodeState(c.state)))

    def _remove(self, c: RemoveNode, known: NodeInfo | None) -> Result:
        # Accept unknown nodes too: an initial voter may be lost before it enrolls.
        return self._put(replace(known or NodeInfo(c.node, "", 0), state=NodeState.LEFT))

    def _put(self, info: NodeInfo) -> Result:
        known = self._nodes.get(info.node)
        if known is None and len(self._nodes) >= limits.NODES_MAX:
            return Result(
                Status.LIMIT,
                f"at most {limits.NODES_MAX:,} nodes are allowed, including removed ones",
            )
        if info != known:
            self._nodes[info.node] = info
            self._view = None
        return Result(Status.OK, created=known is None)

    def to_plain(self) -> list[Any]:
        """Serialize the nodes for a snapshot (FORMAT.md)."""
        return [_row(node) for node in self._nodes.values()]

    @classmethod
    def from_view(cls, view: Mapping[str, NodeInfo]) -> Nodes:
        """Rebuild the mutable node state from a read-only copy of the metadata."""
        nodes = cls()
        nodes._nodes = dict(view)
        return nodes

    @classmethod
    def from_plain(cls, plain: list[Any]) -> Nodes:
        """Load the nodes from a snapshot. Snapshot format 2 has only three fields per node."""
        nodes = cls()
        for name, address, incarnation, *rest in plain:
            peer_address, rack, directory_id, state, *optional = rest or (
                "",
                "",
                "",
                NodeState.ALIVE,
            )
            machine = optional[0] if optional else ""
            nodes._nodes[name] = NodeInfo(
                name,
                address,
                incarnation,
                peer_address,
                rack,
                directory_id,
                NodeState(state),
                machine,
            )
        return nodes


def _row(n: NodeInfo) -> list[Any]:
    row = [n.node, n.address, n.incarnation, n.peer_address, n.rack, n.directory_id, n.state.value]
    # An empty machine is omitted, so that an upgrade can be rolled back until it is finalized.
    return [*row, n.machine] if n.machine else row


def _directory_id_problem(directory_id: str) -> str | None:
    if (
        1 <= len(directory_id) <= limits.DIRECTORY_ID_CHARS_MAX
        and directory_id.isascii()
        and directory_id.isalnum()
    ):
        return None
    return (
        f"directory id {quoted(directory_id)} must have 1 to {limits.DIRECTORY_ID_CHARS_MAX} letters and "
        "digits"
    )


def _missing(node: str) -> Result:
    return Result(Status.NOT_FOUND, f"node {quoted(node)} is not known")
