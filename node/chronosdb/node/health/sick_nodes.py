"""Reports the nodes that the controller keeps from leading although they are up."""

from math import ceil

from chronosdb.node.controller.controller import Controller
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import ProblemKind


async def sick_nodes(controller: Controller) -> list[Problem]:
    """Name the nodes with slow disks, broken paths or repeated failures, if `controller` is active."""
    if not controller.is_active:
        return []
    eligibility = controller.eligibility
    slow = [
        ProblemKind.DISK_SLOW.problem(
            f"the disk of node {node} hangs or is far slower than its peers', so it leads only"
            " what no other node can; check its volume",
            node=node,
        )
        for node in sorted(eligibility.slow)
    ]
    cut_off = [
        ProblemKind.PATH_BROKEN.problem(
            f"large packets, or all, are lost between node {node} and {', '.join(sorted(peers))};"
            " partitions move to nodes that reach a quorum: check the firewalls and the MTU",
            node=node,
        )
        for node, peers in sorted(eligibility.unreached.items())
    ]
    unsteady = [
        ProblemKind.NODE_UNSTEADY.problem(
            f"node {node} failed {failures} times in the last hour, and gets its partitions back"
            f" if it stays well for {ceil(left_s)} s more; check its log, network, memory and CPU limits",
            node=node,
        )
        for node, (failures, left_s) in sorted(controller.unsteady().items())
    ]
    return [*slow, *cut_off, *unsteady]
