"""`chronos cluster cert`: issue and renew certificates."""

import re
from pathlib import Path
from typing import Final

import click

from chronosdb.client.certificates import CERTIFICATE_DAYS, Authority, hosts_of, new_ca
from chronosdb.client.cli.cluster_files import CA, create_files, replace_files
from chronosdb.client.cli.cluster_secrets import (
    LOOPBACK,
    check_hosts,
    check_not_ca,
    pair_files,
    read_ca,
)
from chronosdb.client.cli.context import App, Command, pass_app
from chronosdb.client.cli.values import HomePath
from chronosdb.client.runtime.seams import Seams

_NAME: Final = re.compile(r"[\w.-]+(@[\w.-]+)?", re.ASCII)


@click.command(cls=Command)
@click.argument("name")
@click.option(
    "--dir",
    "directory",
    type=HomePath(path_type=Path, file_okay=False),
    required=True,
    help="Directory that holds ca.pem and ca.key, and receives the new files.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    help="A host name or IP address of the node. Repeatable.  [default: those in NAME.pem]",
)
@click.option("--client", is_flag=True, help="Issue a client certificate for the user NAME.")
@click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=CERTIFICATE_DAYS,
    show_default=True,
    help="Days until the certificate expires.",
)
@click.option("--new-ca", "create_ca", is_flag=True, help="Create the CA first.")
@pass_app
def cert(
    app: App,
    *,
    name: str,
    directory: Path,
    hosts: tuple[str, ...],
    client: bool,
    days: int,
    create_ca: bool,
) -> None:
    """Issue or renew the TLS certificate of a node or user.

    Writes or replaces NAME.pem and NAME.key, or NAME.client.pem and NAME.client.key. A running node
    reloads its files when they change. This command does not contact any node.
    """
    if not _NAME.fullmatch(name):
        raise click.UsageError("NAME must be the name of a node or user, such as n1.")
    if client and hosts:
        raise click.UsageError("--host is for node certificates, not for --client.")
    stem = f"{name}.client" if client else name
    check_not_ca(stem)
    check_hosts(hosts)
    if not client and not hosts:
        hosts = _previous_hosts(directory / f"{name}.pem")
    now_ms = Seams().now_ms()
    paths = create_files(directory, pair_files(CA, new_ca(now_ms))) if create_ca else []
    ca = Authority(read_ca(directory), now_ms, days)
    issued = ca.issue_client(name) if client else ca.issue_node(name, [*hosts, *LOOPBACK])
    paths += replace_files(directory, pair_files(stem, issued))
    if app.json:
        app.output.json({"files": list(map(str, paths)), "expires": ca.expires.isoformat()})
        return
    app.output.text(map(str, paths))
    app.output.note(f"the certificate expires on {ca.expires:%Y-%m-%d}")


def _previous_hosts(path: Path) -> tuple[str, ...]:
    try:
        return tuple(hosts_of(path.read_bytes()))
    except FileNotFoundError, ValueError:
        raise click.UsageError(
            f"there is no certificate {path} to renew; pass --host for a node, or --client."
        ) from None
