"""The output of `chronos cluster status`: nodes, problems and a topic's replicas."""

from collections.abc import Collection
from typing import Any

from msgspec.structs import replace

from chronosdb.client.cli.context import App
from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.output import counted
from chronosdb.client.cli.values import format_age, format_bytes, format_share, struct_json
from chronosdb.wire.messages import ClusterState, CopyState, NodeState, PartitionState
from chronosdb.wire.problems import NODE_SLOW


def show_cluster(
    app: App, cluster: ClusterState, topic: list[PartitionState] | None, *, by_node: bool = False
) -> None:
    """Print the cluster summary, its machines or nodes and, if given, the partitions of a topic."""
    if app.json:
        app.output.json(_as_json(cluster, topic))
        return
    voters = ", ".join(node.name for node in cluster.nodes if node.votes)
    leader = f"led by {cluster.leader}" if cluster.leader else "without a leader"
    app.output.key_values(
        [
            ("cluster", f"{cluster.cluster_id}, as reported by {cluster.answered_by}"),
            ("metadata", f"{leader}; voters {voters}"),
            ("partitions", f"{cluster.partitions:,}: {_health(cluster)}"),
        ]
    )
    app.output.write("\n")
    columns = (
        "node",
        "state",
        "heartbeat",
        "clock",
        "leads",
        "replicas",
        "busy",
        "rack",
        "clients",
        "peers",
    )
    machines = machines_of(cluster)
    if by_node or not any(node.machine for node in cluster.nodes):
        app.output.table(
            columns,
            [
                _node(node, cluster.leader, is_slow=node.name in _slow(cluster))
                for node in cluster.nodes
            ],
        )
    else:
        app.output.table(
            ("machine", "workers", *columns[1:]),
            [
                _machine(name, nodes, cluster.leader, _slow(cluster))
                for name, nodes in machines.items()
            ],
        )
    if topic is not None:
        app.output.write("\n")
        rows = [
            (one.partition, one.leader or "none", one.epoch, ", ".join(map(_replica, one.copies)))
            for one in topic
        ]
        app.output.table(("partition", "leader", "epoch", "replicas"), rows)


def machines_of(cluster: ClusterState) -> dict[str, list[NodeState]]:
    """Group the nodes by machine. A machine's first worker, on its lowest peer port, comes first."""
    machines: dict[str, list[NodeState]] = {}
    for node in sorted(cluster.nodes, key=lambda one: (one.machine_name, _peer_port(one))):
        machines.setdefault(node.machine_name, []).append(node)
    return machines


def _peer_port(node: NodeState) -> int:
    return int(node.peer_address.rpartition(":")[2] or 0)


def show_problems(app: App, cluster: ClusterState) -> None:
    """Print the table of cluster problems. With --json, print nothing: the JSON includes them."""
    shown = [*cluster.problems, *cluster.notices]
    if shown and not app.json:
        app.output.write("\n")
        rows = [(one.severity, one.kind, one.node, one.message) for one in shown]
        app.output.table(("severity", "problem", "node", "details"), rows)


def problems_json(cluster: ClusterState) -> list[dict[str, Any]]:
    """Convert the cluster's problems to JSON objects."""
    return [struct_json(one) for one in cluster.problems]


def notices_json(cluster: ClusterState) -> list[dict[str, Any]]:
    """Convert the cluster's notices to JSON objects."""
    return [struct_json(one) for one in cluster.notices]


def require_healthy(cluster: ClusterState, ignore: Collection[str]) -> None:
    """Raise Failure if the cluster has a problem that is not ignored."""
    kinds = dict.fromkeys(one.kind for one in cluster.problems if one.kind not in ignore)
    if kinds:
        raise Failure(f"the check failed: {', '.join(kinds)}", Exit.UNHEALTHY)


def _as_json(cluster: ClusterState, topic: list[PartitionState] | None) -> dict[str, Any]:
    details = {**struct_json(cluster), "nodes": [struct_json(node) for node in cluster.nodes]}
    details["problems"] = problems_json(cluster)
    details["notices"] = notices_json(cluster)
    if topic is not None:
        details["topic"] = [
            {**struct_json(one), "copies": [struct_json(replica) for replica in one.copies]}
            for one in topic
        ]
    return details


def _health(cluster: ClusterState) -> str:
    wrong = [
        f"{count:,} {what}"
        for count, what in (
            (cluster.leaderless, "without a leader"),
            (cluster.behind, "with too few replicas in sync"),
            (cluster.moving, "on the move"),
        )
        if count
    ]
    # Without a majority, the counts may be stale.
    reached = [node.reached or node.name in _slow(cluster) for node in cluster.nodes if node.votes]
    if not wrong and 2 * sum(reached) <= len(reached):
        return "unknown, there is no majority"
    return ", ".join(wrong) or "all led, all in sync"


def _slow(cluster: ClusterState) -> set[str]:
    return {one.node for one in cluster.notices if one.kind == NODE_SLOW}


def _node(node: NodeState, leader: str, *, is_slow: bool) -> tuple[object, ...]:
    words = [node.state]
    if not node.reached:
        words.append("slow" if is_slow else "unreachable")
    if node.name == leader:
        words.append("Raft leader")
    elif node.votes:
        words.append("voter")
    return (
        node.name,
        ", ".join(words),
        "" if node.silent_ms is None else f"{format_age(node.silent_ms)} ago",
        "" if node.ahead_ms is None else f"{node.ahead_ms:+d}ms",
        node.led,
        node.copies,
        format_share(node.busy),
        node.rack,
        node.address,
        node.peer_address,
    )


def _machine(name: str, nodes: list[NodeState], leader: str, slow: set[str]) -> tuple[object, ...]:
    """Return a machine's row: the sums of its workers' counts, and the worst of their readings."""
    worst = replace(
        nodes[0],
        name=leader if any(node.name == leader for node in nodes) else nodes[0].name,
        state=", ".join(sorted({node.state for node in nodes})),
        votes=any(node.votes for node in nodes),
        reached=any(node.reached for node in nodes),
        silent_ms=max((one.silent_ms for one in nodes if one.silent_ms is not None), default=None),
        led=sum(node.led for node in nodes),
        copies=sum(node.copies for node in nodes),
        busy=max((node.busy for node in nodes if node.busy is not None), default=None),
    )
    reached = sum(node.reached for node in nodes)
    workers = str(reached) if reached == len(nodes) else f"{reached} of {len(nodes)}"
    is_slow = any(node.name in slow for node in nodes)
    return (name, workers, *_node(worst, leader, is_slow=is_slow)[1:])


def _replica(replica: CopyState) -> str:
    notes = [] if replica.in_sync else ["not in sync"]
    if replica.leaving:
        notes.append("leaving")
    if replica.lag_bytes:
        notes.append(f"{format_bytes(replica.lag_bytes)} behind")
    return f"{replica.node} ({', '.join(notes)})" if notes else replica.node


def moves(left: int) -> str:
    """Format the number of partitions left to move."""
    return counted(left, "partition") + " to move"
