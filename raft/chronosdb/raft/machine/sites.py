"""Where nodes run. The nodes of one machine fail together, and so do the machines of one rack."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple, TypeAlias

from chronosdb.raft.machine.view import NodeInfo, NodeState


class Site(NamedTuple):
    """A node's two failure domains."""

    machine: str
    #: Empty if the machine shares a rack with no other.
    rack: str = ""

    @property
    def outer(self) -> tuple[str, str]:
        """Identifies the larger of the two domains: the rack, or else the machine."""
        return self.rack, "" if self.rack else self.machine


#: The site of each node, by its name.
Sites: TypeAlias = Mapping[str, Site]


def sites_of(nodes: Iterable[NodeInfo]) -> dict[str, Site]:
    """Return the sites of some nodes.

    A machine is in one rack. Its nodes disagree about that only while they are restarted with a new
    setting, and the last of the names then counts.
    """
    nodes = list(nodes)
    racks: dict[str, str] = {}
    for info in nodes:
        racks[info.machine_name] = max(info.rack, racks.get(info.machine_name, ""))
    return {info.node: Site(info.machine_name, racks[info.machine_name]) for info in nodes}


def live_sites(nodes: Mapping[str, NodeInfo]) -> dict[str, Site]:
    """Return the sites of the nodes that may be given replicas."""
    return sites_of(info for info in nodes.values() if info.state is NodeState.ALIVE)


def count_machines(sites: Sites) -> int:
    """Count the machines, which is the most replicas that a partition can have on these nodes."""
    return len({site.machine for site in sites.values()})


def describe_size(sites: Sites) -> str:
    """Give that count for a message: as nodes, unless some of them share a machine."""
    machines = count_machines(sites)
    return f"{machines} nodes" if machines == len(sites) else f"{machines} machines"
