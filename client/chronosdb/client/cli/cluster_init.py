"""`chronos cluster init`: write the files of a new cluster or standalone node."""

import shlex
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from chronosdb.client.cli.cluster_files import (
    CA,
    TOKEN_FILE,
    Plan,
    PlannedNode,
    check_ports,
    parse_nodes,
    parse_racks,
    parse_workers,
    standalone_node,
    write_files,
)
from chronosdb.client.cli.cluster_secrets import check_hosts, security_files
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.values import HomePath, parsed_by
from chronosdb.common.arguments import check_name


@click.command(cls=Command)
@click.argument("nodes", required=False, callback=parsed_by(parse_nodes))
@click.option(
    "--out", type=HomePath(path_type=Path), required=True, help="Directory to write the files to."
)
@click.option(
    "--name",
    default="chronosdb",
    callback=parsed_by(partial(check_name, "cluster")),
    show_default=True,
    help="The cluster's name.",
)
@click.option(
    "--config-dir",
    default="",
    help="Directory that will hold the files on each node.  [default: --out]",
)
@click.option(
    "--data-dir", default="", help="Data directory on each node.  [default: CONFIG_DIR/data]"
)
@click.option(
    "--secure",
    is_flag=True,
    help="Turn on TLS and authentication: also write a CA, certificates and an admin token.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="A further name or IP address by which clients connect, for all certificates. Repeatable.",
)
@click.option(
    "--workers",
    metavar="N|auto",
    callback=parsed_by(parse_workers),
    help="Processes on each machine; auto: one per CPU.  [default: 1]",
)
@click.option(
    "--racks",
    metavar="RACK,...",
    callback=parsed_by(parse_racks),
    help="Each machine's rack or zone, in the order of NODES.",
)
@pass_app
def init(
    app: App,
    *,
    nodes: tuple[PlannedNode, ...] | None,
    out: Path,
    name: str,
    config_dir: str,
    data_dir: str,
    secure: bool,
    hosts: tuple[str, ...],
    workers: int | str | None,
    racks: tuple[str, ...] | None,
) -> None:
    """Write config files and a secret for a new cluster.

    NODES lists each machine's name and peer address, such as
    n1=10.0.0.1:9001,n2=10.0.0.2:9001,n3=10.0.0.3:9001. This command does not contact or start any
    node. With the peer port 9001, clients connect to 9000 and HTTP is on 8080; another peer port
    shifts both by as much.

    With --secure, omit NODES to set up a standalone node at the first --host, or on 127.0.0.1.
    """
    if not secure and not nodes:
        raise click.UsageError("Missing argument 'NODES'; or pass --secure for a standalone node.")
    if hosts and not secure:
        raise click.UsageError("--host needs --secure.")
    check_hosts(hosts)
    where = config_dir or str(out.resolve())
    if racks and len(racks) != len(nodes or ()):
        raise click.UsageError("--racks needs one rack for each machine in NODES.")
    planned = tuple(
        replace(node, workers=workers, rack=racks[index] if racks else "")
        for index, node in enumerate(nodes or (standalone_node(hosts),))
    )
    check_ports(planned)
    plan = Plan(name, planned, where, data_dir or f"{where}/data", secure, standalone=not nodes)
    files = write_files(plan, out, security_files(plan, hosts) if secure else None)
    if app.json:
        names = [str(path) for path in files]
        app.output.json({"cluster": name, "files": names, "servers": plan.servers})
        return
    app.output.text(map(str, files))
    if secure:
        for step in _secure_next_steps(plan, out.resolve()):
            app.output.note(step)
        return
    app.output.note(
        f"on each node, copy the secret and NODE.toml to {where} and run chronos-node --config"
        f" {where}/NODE.toml; then check with: chronos --server {plan.servers} cluster status"
    )


def _secure_next_steps(plan: Plan, out: Path) -> list[str]:
    node = plan.nodes[0].name if len(plan.nodes) == 1 else "NODE"
    shared = f"{CA}.pem" if plan.standalone else f"secret, {CA}.pem"
    ca, token = (shlex.quote(str(out / name)) for name in (f"{CA}.pem", TOKEN_FILE))
    return [
        f"a node needs {node}.*, {shared} and {TOKEN_FILE} in {plan.config_dir}",
        f"keep {CA}.key private and off the nodes: it issues certificates for any node or user",
        f"start with: chronos-node --config {shlex.quote(f'{plan.config_dir}/{node}.toml')}",
        f"connect with: export CHRONOS_SERVER={plan.servers} CHRONOS_TLS_CA={ca} CHRONOS_TOKEN_FILE={token}",
    ]
