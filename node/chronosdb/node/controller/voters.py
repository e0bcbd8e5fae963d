"""Chooses Raft voters (no I/O): three, or five in larger clusters; even counts are transient."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.raft import ClusterView, NodeState

_FEW = 3
_MANY = 5


def removed_voter(view: ClusterView) -> str | None:
    """Return a node that was removed from the cluster but is still a Raft voter, if any."""
    known = (view.nodes.get(voter) for voter in view.voters)
    return next((info.node for info in known if info is not None and info.has_left), None)


def next_voter(view: ClusterView, eligibility: LeaderEligibility, most: int = 0) -> str | None:
    """Choose the next node to make a voter, if any. `most` limits the voters; 0 is no limit."""
    voters = set(view.voters)
    if not voters or 0 < most <= len(voters) or not _should_grow(view, eligibility, voters):
        return None
    return _best_candidate(view, voters, eligibility.assignable)


def replacement_voter(view: ClusterView, leaving: str, most: int = 0) -> str | None:
    """Choose a node to replace the Raft voter `leaving`, if needed to keep the count odd."""
    voters = set(view.voters) - {leaving}
    if len(voters) % 2 or len(voters) >= min(most or _MANY, _MANY):
        return None
    alive = {name for name, node in view.nodes.items() if node.state is NodeState.ALIVE}
    return _best_candidate(view, voters, alive - {leaving})


def all_voters_up(view: ClusterView) -> bool:
    """Tell whether no voter is known to be down."""
    up = {NodeState.ALIVE, NodeState.DRAINING}
    return all(voter in view.nodes and view.nodes[voter].state in up for voter in view.voters)


def _best_candidate(view: ClusterView, voters: set[str], eligible: Collection[str]) -> str | None:
    """Choose a node without a vote, from the rack with the fewest voters."""
    used = Counter(view.nodes[node].rack for node in voters if node in view.nodes)
    candidates = sorted(set(eligible) - voters)
    return min(
        candidates,
        key=lambda node: used[view.nodes[node].rack] if view.nodes[node].rack else 0,
        default=None,
    )


def _should_grow(view: ClusterView, eligibility: LeaderEligibility, voters: set[str]) -> bool:
    nodes = sum(
        node.node in voters or node.node in eligibility.assignable
        for node in view.nodes.values()
        if not node.has_left
    )
    wanted = min(nodes, _FEW) if nodes < _MANY else _MANY
    if len(voters) % 2 == 0:
        return len(voters) < _MANY
    # Growing from an odd count raises the majority, which is unsafe while a voter is down.
    return len(voters) < wanted and voters <= eligibility.electable
