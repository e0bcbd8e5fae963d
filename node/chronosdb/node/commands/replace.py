"""`chronos cluster replace`: brings back a machine whose disk was lost."""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import click
import trio

from chronosdb.client import Client, Conflict
from chronosdb.client.cli.confirm import confirm, yes_option
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.exits import Failure
from chronosdb.client.cli.output import counted
from chronosdb.node.commands.offline import node_options, reported
from chronosdb.node.configuration.config import Config, resolve_config
from chronosdb.node.configuration.setting_sources import read_settings_file
from chronosdb.node.configuration.worker_addresses import FIRST_WORKER, member_names
from chronosdb.node.datadir.bootstrap import may_belong_to
from chronosdb.node.datadir.replacement import Successor, prepare, unused_directory
from chronosdb.node.datadir.worker_identity import first_peer_address
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import NodeState
from chronosdb.wire import messages as m

#: How long the cluster may take to notice that a machine is down, and to elect new leaders.
_SETTLE_S: Final = 15.0
_POLL_S: Final = 0.5


@click.command("replace", cls=Command, params=node_options("data_dir", "node_id"))
@click.option("--config", metavar="FILE", help="The TOML file that the machine starts with.")
@click.option(
    "--force",
    is_flag=True,
    help="Go on even if partitions have no leader. Events that only the lost disk had are given up.",
)
@yes_option
@pass_app
def replace_disk(app: App, /, *, force: bool, yes: bool, **settings: Any) -> None:
    """Bring back a machine whose disk was lost.

    The machine keeps its address and its settings.

    Run this on that machine, with the new disk mounted and the node stopped. Pass the settings that
    it starts with, and other nodes as --server. The command removes the machine's old nodes from
    the cluster, and sets up the empty data directory to join in their place. After an interruption,
    run it again.
    """
    env = Environment()
    with reported("the settings"):
        config, _ = resolve_config(settings, os.environ, read_settings_file)
    if not config.in_cluster:
        raise click.UsageError(
            "These settings have neither initial_cluster nor join. Pass the machine's own with"
            " --config; a standalone node needs `chronos backup restore` instead."
        )
    with reported(config.data_dir), unused_directory(env.disk, config.data_dir):
        status = app.run(partial(check_replaceable, config, force=force))
        loss = ", and lose all data that has no other replica" if force else ""
        confirm(f"Give up the old disk of {config.node_id} for good{loss}?", yes=yes)
        successor = app.run(partial(exchange, config, status, app.output.note))
        prepare(env, config, successor)
    if app.json:
        app.output.json({"machine": config.node_id, "node": successor.node_id})
        return
    app.output.text([f"{config.node_id} will join as node {successor.node_id}"])
    app.output.note("start chronos-node with the same settings; it then copies its replicas")
    if not config.auto_rebalance:
        app.output.note("once it is in sync, run `chronos cluster rebalance` to even out the load")


async def check_replaceable(config: Config, db: Client, *, force: bool) -> m.ClusterState:
    """Return the cluster's status once the machine can be replaced, or raise Failure."""
    status = await db.cluster.status()
    if not may_belong_to(config, status.cluster_id):
        raise Failure(
            f"--server names a node of cluster {status.cluster_id!r}, not of"
            f" {config.cluster_name!r} (cluster_name)"
        )
    deadline_s = trio.current_time() + _SETTLE_S
    while obstacle := _obstacle(config, status, force=force):
        is_running = any(node.reached for node in _old_nodes(config, status))
        if is_running or trio.current_time() > deadline_s:
            raise Failure(obstacle)
        await trio.sleep(_POLL_S)
        status = await db.cluster.status()
    return status


def _obstacle(config: Config, status: m.ClusterState, *, force: bool) -> str:
    """Return why the machine cannot be replaced now, or "" if it can."""
    old = _old_nodes(config, status)
    for node in old:
        if node.reached or node.state == NodeState.ALIVE:
            return f"node {node.name} is still running: only a machine that is down can be replaced"
    address = first_peer_address(config)
    for node in status.nodes:
        if node.peer_address == address and node not in old:
            return f"peer address {address} belongs to node {node.name}, not to {config.node_id}"
    if status.leaderless and not force:
        return (
            f"the cluster has {counted(status.leaderless, 'partition')} without a leader, so the lost"
            " disk may have had the only copy of some events; see `chronos cluster status`. Start"
            " the other machines that are down, or pass --force to give those events up"
        )
    return ""


def _old_nodes(config: Config, status: m.ClusterState) -> list[m.NodeState]:
    """Return the machine's members. After an earlier replacement, they have other names."""
    name = config.node_id
    address = first_peer_address(config)
    return [
        node
        for node in status.nodes
        if name in {node.name, node.machine}
        or (node.peer_address == address and node.name.startswith(f"{name}."))
    ]


async def exchange(
    config: Config, status: m.ClusterState, note: Callable[[str], None], db: Client
) -> Successor:
    """Remove the machine's old nodes from the cluster, and admit their successor."""
    old = _old_nodes(config, status)
    # The machine's name comes first. Its removal fails if the cluster has never had such a machine.
    for name in dict.fromkeys([config.node_id, *(node.name for node in old)]):
        shown = 0
        while left := await db.cluster.remove(name, force=True):
            if left != shown:
                note(f"removing {name}: {counted(left, 'replica')} left")
            shown = left
            await trio.sleep(_POLL_S)
    peers = {node.name: node.peer_address for node in status.nodes if node not in old}
    rack = config.rack or next((node.rack for node in old), "")
    machine = config.machine or config.node_id
    for name in member_names(config.node_id, FIRST_WORKER):
        if name not in peers:
            with suppress(Conflict):  # The name belongs to an earlier successor.
                await db.cluster.add(name, first_peer_address(config), rack=rack, machine=machine)
                return Successor(status.cluster_id, name, peers)
    raise Failure(f"the cluster refuses every new name for {config.node_id}")
