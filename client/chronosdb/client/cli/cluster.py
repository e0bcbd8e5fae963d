"""`chronos cluster`: set up and inspect a cluster, change its nodes and reassign replicas."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from importlib.metadata import EntryPoint
from typing import Any, Final

import anyio
import click

from chronosdb.client import Client, InvalidArgument, NodeStats
from chronosdb.client.cli.cluster_files import (
    PlannedNode,
    joining_settings,
    parse_node,
    parse_workers,
)
from chronosdb.client.cli.cluster_view import (
    machines_of,
    moves,
    notices_json,
    problems_json,
    require_healthy,
    show_cluster,
    show_problems,
)
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, pass_app
from chronosdb.client.cli.output import json_line
from chronosdb.client.cli.plugins import ExtensibleGroup, load_command
from chronosdb.client.cli.upgrade import upgrade
from chronosdb.client.cli.values import (
    format_age,
    format_bytes,
    format_share,
    format_time,
    parsed_by,
    struct_json,
)
from chronosdb.wire.errors import Conflict
from chronosdb.wire.messages import ClusterState, PartitionState
from chronosdb.wire.problems import ProblemKind

#: After this long, every node knows of a drain.
_KNOWN_S: Final = 1.0
#: Polling interval while waiting for a reassignment.
_POLL_S: Final = 0.5


def _wait_option() -> Callable[[Any], Any]:
    return click.option(
        "--wait/--no-wait",
        default=True,
        show_default=True,
        help="Wait for completion. After Ctrl-C the operation continues in the cluster.",
    )


@click.group(cls=ExtensibleGroup)
def cluster() -> None:
    """Set up, inspect and change a cluster.

    --server can name any node of the cluster.
    """


# These commands need the cryptography library, which a client-only installation lacks.
cluster.add_command(load_command(EntryPoint("init", f"{__package__}.cluster_init:init", "")))
cluster.add_command(load_command(EntryPoint("cert", f"{__package__}.cert:cert", "")))
cluster.add_command(upgrade)


@cluster.command()
@click.option("--topic", help="Also show the leaders and replicas of this topic.")
@click.option("--nodes", is_flag=True, help="Show a row for each worker, instead of each machine.")
@click.option("--check", is_flag=True, help="Exit with code 7 if there is any problem.")
@click.option(
    "--ignore",
    metavar="KIND",
    multiple=True,
    type=click.Choice([kind.code for kind in ProblemKind]),
    help="Let --check pass despite this kind of problem, such as single_replica. Repeatable.",
)
@pass_app
def status(
    app: App, *, topic: str | None, nodes: bool, check: bool, ignore: tuple[str, ...]
) -> None:
    """Show the machines, and every problem with its remedy.

    This also works on a standalone node.
    """
    if ignore and not check:
        raise click.UsageError("--ignore needs --check.")

    async def poll(
        db: Client,
    ) -> tuple[ClusterState, list[PartitionState] | None, NodeStats | None]:
        cluster = await db.cluster.status()
        if _is_standalone(cluster):
            return cluster, None, await db.stats()
        return cluster, None if topic is None else await db.cluster.topic(topic), None

    state, partitions, standalone = app.run(poll)
    if standalone is None:
        show_cluster(app, state, partitions, by_node=nodes)
    else:
        _show_standalone(app, standalone, state)
    show_problems(app, state)
    if check:
        require_healthy(state, ignore)


@cluster.command()
@click.argument("node", metavar="NAME=HOST:PORT", callback=parsed_by(parse_node))
@click.option(
    "--rack", default="", help="The machine's rack or zone. Replicas are spread across racks."
)
@click.option(
    "--workers",
    metavar="N|auto",
    callback=parsed_by(parse_workers),
    help="Processes on the machine; auto: one per CPU.  [default: 1]",
)
@pass_app
def add(app: App, node: PlannedNode, rack: str, workers: int | str | None) -> None:
    """Add a machine and print the settings to start it with.

    HOST:PORT is its peer address. Once running, it adds its workers and can get new partitions.
    Run `chronos cluster rebalance` to move existing partitions to it.
    """

    async def admit(db: Client) -> ClusterState:
        await db.cluster.add(node.name, str(node.peer), rack=rack)
        return await db.cluster.status()

    state = app.run(admit)
    peers = [
        (one.name, one.peer_address)
        for machine, (one, *_) in machines_of(state).items()
        if machine != node.name and one.peer_address
    ]
    secure = app.credentials.uses_tls
    settings = joining_settings(
        replace(node, workers=workers), state.cluster_id, peers, secure=secure
    )
    if app.json:
        app.output.json({"node": node.name, "settings": settings})
        return
    # Strings and booleans have the same syntax in TOML and JSON.
    app.output.text([f"{key} = {json_line(value)}" for key, value in settings.items()])
    app.output.note(
        f"added node {node.name}: put these lines in its configuration file, set its data_dir,"
        " point cluster_secret_file to the cluster's secret, and start it"
    )
    app.output.note(
        "the other ports are derived from its peer port; copy the settings that all nodes share,"
        " such as auto_rebalance, from another node"
    )
    if secure:
        app.output.note(
            "it also needs tls_ca and admin_token_file as on the other nodes, and tls_cert and"
            f" tls_key from: chronos cluster cert {node.name} --host {node.peer.host} --dir DIR"
        )


@cluster.command()
@click.argument("node")
@click.option("--undo", is_flag=True, help="Allow partitions to be assigned to NODE again.")
@_wait_option()
@pass_app
def drain(app: App, node: str, undo: bool, wait: bool) -> None:
    """Move all replicas off NODE, for maintenance.

    The name of a machine stands for all its workers. They remain members of the cluster.
    """
    began_s = math.inf

    async def step(db: Client) -> int:
        """Repeat the request, which reports the progress, unless somebody has undone it."""
        nonlocal began_s
        if anyio.current_time() - began_s >= _KNOWN_S and not undo:
            nodes = (await db.cluster.status()).nodes
            own = [one for one in nodes if node in {one.name, one.machine}]
            if own and all(one.state == "alive" for one in own):
                raise Conflict(f"the drain of {node} was undone")
        left = await db.cluster.drain(node, undo=undo)
        began_s = min(began_s, anyio.current_time())
        return left

    async def work(db: Client) -> int:
        return await _until_done(app, f"draining {node}", partial(step, db), wait=wait)

    _report(app, app.run(work), node=node)


@cluster.command()
@click.argument("node")
@click.option(
    "--force",
    is_flag=True,
    help="Remove a permanently failed node. Data with no other replica is lost.",
)
@yes_option
@_wait_option()
@pass_app
def remove(app: App, node: str, force: bool, yes: bool, wait: bool) -> None:
    """Drain NODE and remove it permanently.

    The name of a machine stands for all its workers. The name cannot be reused.
    """
    loss = " and lose all data that has no other replica" if force else ""
    confirm(f"Permanently remove node {node}{loss}?", yes=yes)

    async def work(db: Client) -> int:
        return await _until_done(
            app, f"removing {node}", partial(db.cluster.remove, node, force=force), wait=wait
        )

    _report(app, app.run(work), node=node)


@cluster.command()
@click.argument("node")
@click.option("--topic", help="Topic of the partition. Omit it to transfer Raft leadership.")
@click.option(
    "--partition",
    type=click.IntRange(min=0),
    default=0,
    show_default=True,
    help="Number of the partition whose leadership to transfer.",
)
@click.option(
    "--unclean",
    is_flag=True,
    help="Transfer even if NODE is out of sync. Records that it lacks are permanently lost.",
)
@yes_option
@pass_app
def transfer(
    app: App, *, node: str, topic: str | None, partition: int, unclean: bool, yes: bool
) -> None:
    """Transfer partition or Raft leadership to NODE."""
    if unclean and topic is None:
        raise click.UsageError("--unclean applies only to a partition and requires --topic.")
    if unclean:
        confirm(f"Permanently lose the records of {topic}/{partition} that {node} lacks?", yes=yes)

    async def work(db: Client) -> None:
        if topic is None:
            _require_voter(await db.cluster.status(), node)
        await db.cluster.transfer(node, topic=topic, partition=partition, unclean=unclean)

    app.run(work)
    what = "the metadata" if topic is None else f"{topic}/{partition}"
    if app.json:
        app.output.json({"node": node, "topic": topic, "partition": partition})
    else:
        app.output.text([f"transferring leadership of {what} to {node}"])


def _require_voter(state: ClusterState, node: str) -> None:
    """Raise InvalidArgument unless `node` is a Raft voter: only voters can be the Raft leader."""
    voters = [one.name for one in state.nodes if one.votes]
    if node not in voters:
        raise InvalidArgument(f"{node} is not a Raft voter; choose one of {', '.join(voters)}")


@cluster.command()
@click.option("--cancel", is_flag=True, help="Cancel the reassignments in progress.")
@_wait_option()
@pass_app
def rebalance(app: App, cancel: bool, wait: bool) -> None:
    """Spread replicas and leaders evenly over nodes and racks."""

    async def work(db: Client) -> int:
        left = await db.cluster.rebalance(cancel=cancel)

        async def poll() -> int:
            return (await db.cluster.status()).moving

        return await _until_done(app, "moving", poll, wait=wait and left > 0) if left else 0

    _report(app, app.run(work))


@cluster.command()
@click.argument("topic")
@click.argument("copies", metavar="REPLICAS", type=click.IntRange(min=1, max=7))
@_wait_option()
@pass_app
def set_replication(app: App, topic: str, copies: int, wait: bool) -> None:
    """Set the number of replicas of each partition of TOPIC.

    The change also applies to the topic's dead-letter topic.
    """

    async def work(db: Client) -> int:
        await db.cluster.set_replication(topic, copies)

        async def poll() -> int:
            partitions = await db.cluster.topic(topic)
            return sum(not _is_replicated(partition, copies) for partition in partitions)

        return await _until_done(app, f"replicating {topic}", poll, wait=wait)

    _report(app, app.run(work), topic=topic, copies=copies)


async def _until_done(
    app: App, title: str, poll: Callable[[], Awaitable[int]], *, wait: bool
) -> int:
    """Return the number of partitions left to move. With `wait`, poll until it is 0."""
    left = await poll()
    if not left or not wait:
        return left
    total = left
    with app.output.steps(title, total) as show:
        while left:
            show(max(total - left, 0))
            await anyio.sleep(_POLL_S)
            left = await poll()
    return 0


def _is_replicated(partition: PartitionState, copies: int) -> bool:
    in_sync = sum(copy.in_sync for copy in partition.copies)
    return in_sync == len(partition.copies) == copies


def _report(app: App, left: int, **details: object) -> None:
    if app.json:
        app.output.json({**details, "left": left})
    elif left:
        app.output.text([f"{moves(left)}; follow the progress with `chronos cluster status`"])
    else:
        app.output.text(["done"])


def _is_standalone(state: ClusterState) -> bool:
    return all(not node.peer_address for node in state.nodes)


def _show_standalone(app: App, node: NodeStats, state: ClusterState) -> None:
    if app.json:
        details = struct_json(node)
        del details["topics"], details["lateness_bounds_ms"]
        details["problems"] = problems_json(state)
        details["notices"] = notices_json(state)
        app.output.json({**details, "topics": len(node.topics), "partitions": partitions(node)})
        return
    rows = [
        ("node", node.node_id),
        ("cluster", node.cluster_id),
        ("version", node.version),
        (
            "up",
            f"{format_age(node.now_ms - node.started_ms)}, since {format_time(node.started_ms)}",
        ),
        ("busy", format_share(node.busy)),
        ("clients", node.connections),
        ("topics", len(node.topics)),
        ("partitions", partitions(node)),
        ("pending", f"{sum(topic.pending for topic in node.topics):,}"),
        ("logs", format_bytes(node.log_bytes)),
        ("disk free", format_bytes(node.free_bytes)),
    ]
    app.output.key_values(rows)


def partitions(node: NodeStats) -> int:
    """Count the partitions that a node serves."""
    return sum(topic.partitions for topic in node.topics)
