"""The files of a cluster's certificate authority, certificates and secrets."""

import ipaddress
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from chronosdb.client.certificates import Authority, Issued, new_ca
from chronosdb.client.cli.cluster_files import CA, TOKEN_FILE, Plan, new_secret
from chronosdb.client.network.addresses import parse_addresses
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire.errors import InvalidArgument

#: Every node certificate lists these, for health checks and commands on the node itself.
LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")


def check_hosts(hosts: Sequence[str]) -> None:
    """Raise InvalidArgument unless each is an IP address, a host name or "*.DOMAIN"."""
    for host in hosts:
        if not _is_host(host):
            raise InvalidArgument(
                f"--host {host!r} is not a host name or IP address that clients can connect to;"
                " give one per --host, without a port"
            )


def _is_host(host: str) -> bool:
    with suppress(ValueError):
        return not ipaddress.ip_address(host).is_unspecified
    name = host.removeprefix("*.")
    with suppress(InvalidArgument):
        return parse_addresses(name)[0].host == name
    return False


def security_files(plan: Plan, hosts: Sequence[str]) -> dict[str, str]:
    """Generate a CA, the node certificates and the administrator's token, by file name."""
    now_ms = Seams().now_ms()
    ca = new_ca(now_ms)
    authority = Authority(ca, now_ms)
    files = {TOKEN_FILE: new_secret(), **pair_files(CA, ca)}
    for node in plan.nodes:
        check_not_ca(node.name)
        issued = authority.issue_node(node.name, [node.peer.host, *hosts, *LOOPBACK])
        files |= pair_files(node.name, issued)
    return files


def check_not_ca(name: str) -> None:
    """Raise InvalidArgument if the files of a certificate named `name` would replace the CA's."""
    if name.lower() == CA:
        raise InvalidArgument(f'the name "{name}" is reserved for the CA\'s files; choose another')


def pair_files(name: str, issued: Issued) -> Mapping[str, str]:
    """Return a certificate and its key by file name."""
    return {f"{name}.pem": issued.certificate, f"{name}.key": issued.key}


def read_ca(directory: Path) -> Issued:
    """Read the CA's files from `directory`, or raise InvalidArgument."""
    try:
        texts = [(directory / f"{CA}.{end}").read_text(errors="replace") for end in ("pem", "key")]
    except FileNotFoundError as error:
        raise InvalidArgument(
            f"{error.filename} does not exist; set --dir to the directory that `chronos cluster"
            " init --secure` wrote, or create a CA with --new-ca"
        ) from None
    return Issued(*texts)
