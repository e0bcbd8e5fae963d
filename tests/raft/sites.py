"""Short ways to say where nodes run."""

from chronosdb.raft.machine.sites import Site


def sites(racks):
    """Make each node a machine of its own, in the rack that `racks` gives it."""
    return {node: Site(node, rack) for node, rack in racks.items()}


def named(nodes):
    """Read sites from names such as "a1.2": the second node of machine a1, which is in rack a."""
    return {node: Site(node.partition(".")[0], node[0]) for node in nodes.split()}
