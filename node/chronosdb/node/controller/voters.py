"""Chooses the Raft voters (no I/O).

A cluster has three voters, or five once it has five machines. Votes are spread so that the loss of
one machine or rack leaves a majority. Three voters are kept where five would not achieve that. Raft
changes one voter at a time, so even counts occur on the way.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from chronosdb.node.controller.failure_detector import LeaderEligibility
from chronosdb.node.controller.failure_domains import outages
from chronosdb.raft import ClusterView, NodeState
from chronosdb.raft.machine.sites import Site, Sites, count_machines, live_sites, sites_of

_FEW: Final = 3
_MANY: Final = 5


class VoterChange(NamedTuple):
    """One step towards better voters. Exactly one of the two names is set."""

    add: str = ""
    remove: str = ""


def next_change(
    view: ClusterView, eligibility: LeaderEligibility, leader: str, most: int = 0
) -> VoterChange | None:
    """Choose the next change of the voters, if any. `most` limits their number; 0 is no limit."""
    voters = set(view.voters)
    for voter in view.voters:
        if voter in view.nodes and view.nodes[voter].has_left:
            return VoterChange(remove=voter)
    if not voters:
        return None
    sites = _sites(view, voters | eligibility.assignable)
    wanted = best_voters(sites, voters, leader, most)
    missing = _least_crowded(sites, voters, wanted - voters)
    surplus = _most_crowded(sites, voters, voters - wanted)
    is_even = len(voters) % 2 == 0
    if not voters <= eligibility.electable:
        # With a voter down, the only safe change is one that does not raise the majority.
        return VoterChange(add=missing) if missing and is_even and len(voters) < _MANY else None
    if missing and not (surplus and is_even and len(voters) > len(wanted)):
        return VoterChange(add=missing)
    return VoterChange(remove=surplus) if surplus else None


def best_voters(sites: Sites, voters: set[str], leader: str = "", most: int = 0) -> set[str]:
    """Return the nodes of `sites` that should vote. The present `voters` stay unless others are better."""
    machines = count_machines(sites)
    size = min(_wanted_count(sites), most or _MANY)

    def faults(option: set[str]) -> tuple[int, ...]:
        """Rate a set of voters. The gravest fault comes first."""
        sharing = len(option) - len({sites[node].machine for node in option})
        fatal = {outage.domain.kind for outage in outages(sites, option)}
        return (
            sharing if machines >= _FEW else 0,
            "machine" in fatal,
            "rack" in fatal,
            max(0, size - len(option)),
            len(option ^ voters),
        )

    return min(_options(sites, voters, leader, size), key=faults)


def replacement_voter(view: ClusterView, leaving: str, most: int = 0) -> str | None:
    """Choose a node to replace the Raft voter `leaving`, if needed to keep the count odd."""
    voters = set(view.voters) - {leaving}
    if len(voters) % 2 or len(voters) >= min(most or _MANY, _MANY):
        return None
    sites = _sites(view, (voters | live_sites(view.nodes).keys()) - {leaving})
    return _least_crowded(sites, voters, best_voters(sites, voters, most=most) - voters) or None


def all_voters_up(view: ClusterView) -> bool:
    """Tell whether no voter is known to be down."""
    up = {NodeState.ALIVE, NodeState.DRAINING}
    return all(voter in view.nodes and view.nodes[voter].state in up for voter in view.voters)


def _sites(view: ClusterView, nodes: Collection[str]) -> Sites:
    """Return the sites of some nodes. A founding voter is unknown until it has first started."""
    known = sites_of(view.nodes[node] for node in nodes if node in view.nodes)
    return {node: known.get(node) or Site(node) for node in sorted(nodes)}


def _wanted_count(sites: Sites) -> int:
    machines = count_machines(sites)
    if machines == 1:
        return 1  # Further votes would share its fate.
    return _MANY if machines >= _MANY else min(len(sites), _FEW)


def _options(sites: Sites, voters: set[str], leader: str, size: int) -> Iterator[set[str]]:
    """Yield the present voters, and the most evenly spread sets that could replace them."""
    yield voters
    first = {leader} & voters
    for count in sorted({size, min(size, _FEW)}, reverse=True):
        yield _filled(sites, voters, sites.keys(), count, voters)
        yield _filled(sites, first, voters, count, voters)
        yield _filled(sites, first, sites.keys(), count, voters)


def _filled(
    sites: Sites, chosen: set[str], candidates: Collection[str], count: int, preferred: set[str]
) -> set[str]:
    """Add candidates to `chosen` until there are `count`, each time where there are the fewest."""
    ordered = sorted(candidates, key=lambda node: (node not in preferred, node))
    chosen = set(chosen)
    while len(chosen) < count and (left := [node for node in ordered if node not in chosen]):
        chosen.add(min(left, key=_crowding(sites, chosen).__getitem__))
    return chosen


def _least_crowded(sites: Sites, voters: set[str], candidates: set[str]) -> str:
    return min(sorted(candidates), key=_crowding(sites, voters).__getitem__, default="")


def _most_crowded(sites: Sites, voters: set[str], candidates: set[str]) -> str:
    return max(sorted(candidates), key=_crowding(sites, voters).__getitem__, default="")


def _crowding(sites: Sites, voters: set[str]) -> dict[str, tuple[int, int]]:
    """Return the number of votes in each node's machine, and in its rack."""
    machines = Counter(sites[node].machine for node in voters)
    racks = Counter(sites[node].outer for node in voters)
    return {node: (machines[site.machine], racks[site.outer]) for node, site in sites.items()}
