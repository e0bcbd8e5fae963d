"""Generation of the node configuration files and the shared secret for a new cluster."""

import ipaddress
import json
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Final

from chronosdb.client.network.addresses import Address, parse_addresses
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import NAME_PATTERN

SECRET_FILE: Final = "secret"  # noqa: S105 - the name of the file
TOKEN_FILE: Final = "admin.token"  # noqa: S105 - the name of the file
#: The name of the certificate authority's files, without the extension.
CA: Final = "ca"
_SECRET_BYTES: Final = 32
_NODES_MAX: Final = 7
_PEER_PORT: Final = 9001
_HTTP_PORT: Final = 8080
_WORKERS_PORT: Final = 9100
_WORKERS_MAX: Final = 64
_NODE: Final = re.compile(NAME_PATTERN)


@dataclass(frozen=True, slots=True)
class PlannedNode:
    """A machine's name and peer address, and its settings if they were given."""

    name: str
    peer: Address
    rack: str = ""
    #: A number, "auto", or None for the default of one process.
    workers: int | str | None = None

    @property
    def client(self) -> Address:
        """The address that clients connect to. Its port is the node's peer port minus one."""
        return Address(self.peer.host, self.peer.port - 1)

    def addresses(self, *, secure: bool) -> dict[str, str]:
        """Return the node's address settings.

        The HTTP port is at a fixed distance from the peer port, so nodes on one host do not
        collide. Without TLS and authentication, it stays on loopback.
        """
        host = self.listen_host if secure else self.peer.host
        http = Address(host if secure else "127.0.0.1", _HTTP_PORT + self.peer.port - _PEER_PORT)
        settings = {
            "peer_listen": str(Address(host, self.peer.port)),
            "listen": str(Address(host, self.client.port)),
            "http": str(http) if http.port > 0 else "off",
        }
        if host != self.peer.host:
            settings |= {"peer_advertise": str(self.peer), "advertise": str(self.client)}
        return settings

    @property
    def worker_settings(self) -> dict[str, int | str]:
        """The settings for workers. Their client ports shift with the peer port, as HTTP's does."""
        if self.workers is None:
            return {}
        if self.peer.port == _PEER_PORT:
            return {"workers": self.workers}
        return {"workers": self.workers, "workers_port": self._workers_port}

    @property
    def _workers_port(self) -> int:
        return _WORKERS_PORT + self.peer.port - _PEER_PORT

    @property
    def ports(self) -> set[int]:
        """The peer and client ports of all its workers."""
        count = _WORKERS_MAX if isinstance(self.workers, str) else self.workers or 1
        clients = {self._workers_port + number for number in range(2, count + 1)}
        return {self.client.port, *range(self.peer.port, self.peer.port + count), *clients}

    @property
    def listen_host(self) -> str:
        """The host that a secure node binds: all addresses if it is known by a name.

        The name of a container may not resolve until the container is ready.
        """
        try:
            ipaddress.ip_address(self.peer.host)
        except ValueError:
            return self.peer.host if self.is_local else "0.0.0.0"  # noqa: S104 - see above
        return self.peer.host

    @property
    def is_local(self) -> bool:
        """Whether the peer address is a loopback address."""
        try:
            return ipaddress.ip_address(self.peer.host).is_loopback
        except ValueError:
            return self.peer.host == "localhost"


@dataclass(frozen=True, slots=True)
class Plan:
    """The nodes and directories of a new cluster."""

    name: str
    nodes: tuple[PlannedNode, ...]
    #: The configuration and data directories, as paths on the nodes.
    config_dir: str
    data_dir: str
    #: Whether the nodes use TLS and authentication.
    secure: bool = False
    #: Whether the only node runs without a cluster.
    standalone: bool = False

    def data_dir_of(self, node: PlannedNode) -> str:
        """Return a node's data directory. Nodes that share a host each get a subdirectory."""
        neighbours = sum(one.peer.host == node.peer.host for one in self.nodes)
        return self.data_dir if neighbours == 1 else f"{self.data_dir}/{node.name}"

    @property
    def servers(self) -> str:
        """The client addresses of all nodes, separated by commas."""
        return ",".join(str(node.client) for node in self.nodes)


def parse_nodes(text: str) -> tuple[PlannedNode, ...]:
    """Parse a node list such as "n1=host1:9001,n2=host2:9001".

    Raises:
        ValueError: the list is malformed, empty or too long, or names or ports collide.
    """
    nodes: dict[str, PlannedNode] = {}
    for part in filter(None, map(str.strip, text.split(","))):
        node = parse_node(part)
        if node.name in nodes:
            raise ValueError(f'node "{node.name}" is given twice')
        nodes[node.name] = node
    if not nodes:
        raise ValueError(
            "NODES is empty; pass a list such as n1=10.0.0.1:9001,n2=10.0.0.2:9001,n3=10.0.0.3:9001"
        )
    if len(nodes) > _NODES_MAX:
        raise ValueError(
            f"{len(nodes)} nodes are too many for a new cluster; start with 3 or 5 ({_NODES_MAX}"
            " at most) and add the others later"
        )
    if len({str(node.peer) for node in nodes.values()}) < len(nodes):
        raise ValueError("two nodes have the same address; give each its own host or port")
    if {str(node.peer) for node in nodes.values()} & {str(node.client) for node in nodes.values()}:
        raise ValueError(
            "a node's client port (its peer port minus one) is another node's peer port; space"
            " the ports out, such as n1=127.0.0.1:9001,n2=127.0.0.1:9011,n3=127.0.0.1:9021"
        )
    return tuple(nodes.values())


def parse_node(text: str) -> PlannedNode:
    """Parse one node such as "n1=host1:9001", or raise ValueError."""
    name, equals, where = text.partition("=")
    if not equals or not _NODE.fullmatch(name):
        raise ValueError(f'"{text}" is not NAME=HOST:PORT, such as n1=10.0.0.1:{_PEER_PORT}')
    try:
        [address] = parse_addresses(where)
    except InvalidArgument as error:
        raise ValueError(str(error)) from None
    if not where.endswith(f":{address.port}") or address.port < 2:
        raise ValueError(f'"{text}" needs a peer port, such as {where}:{_PEER_PORT}')
    return PlannedNode(name, address)


def parse_workers(text: str) -> int | str:
    """Parse a number of workers or "auto", or raise ValueError."""
    if text.lower() == "auto":
        return "auto"
    if not (re.fullmatch(r"[0-9]{1,2}", text) and 1 <= int(text) <= _WORKERS_MAX):
        raise ValueError(f'"{text}" is neither a number from 1 to {_WORKERS_MAX} nor "auto"')
    return int(text)


def parse_racks(text: str) -> tuple[str, ...]:
    """Parse a list of racks such as "a,b,c", or raise ValueError."""
    racks = tuple(map(str.strip, text.split(",")))
    for rack in racks:
        if not _NODE.fullmatch(rack):
            raise ValueError(f'"{rack}" is not a name: use only letters, digits, ".", "_" and "-"')
    return racks


def check_ports(nodes: Sequence[PlannedNode]) -> None:
    """Raise InvalidArgument if the workers of two machines on one host would share a port."""
    for one, other in combinations(nodes, 2):
        if one.peer.host == other.peer.host and (shared := one.ports & other.ports):
            raise InvalidArgument(
                f"the workers of {one.name} and {other.name} could both listen on"
                f" {one.peer.host} port {min(shared)}; give --workers a lower number, or space the"
                " peer ports out, such as 9001, 9201 and 9401"
            )


def standalone_node(hosts: Sequence[str]) -> PlannedNode:
    """Plan a standalone node on the first of `hosts` that is not a wildcard, or on loopback."""
    host = next((host for host in hosts if not host.startswith("*")), "127.0.0.1")
    return PlannedNode("node", Address(host, _PEER_PORT))


def new_secret() -> str:
    """Generate the content of a secret or token file."""
    return Seams().random_bytes(_SECRET_BYTES).hex() + "\n"


def write_files(plan: Plan, out: Path, others: Mapping[str, str] | None = None) -> list[Path]:
    """Create the secret, each node's configuration and `others` in `out`; see `create_files`."""
    files = {} if plan.standalone else {SECRET_FILE: new_secret()}
    files |= {f"{node.name}.toml": node_file(plan, node) for node in plan.nodes}
    return create_files(out, {**files, **(others or {})})


def create_files(directory: Path, files: Mapping[str, str]) -> list[Path]:
    """Write new files, given by name, and return their paths.

    Raises:
        FileExistsError: one of the files already exists; nothing was written.
        OSError: a file cannot be written.
    """
    for name in files:
        if (directory / name).exists():
            raise FileExistsError(
                f"{directory / name} already exists: choose another directory, or remove it first"
            )
    directory.mkdir(parents=True, exist_ok=True)
    return replace_files(directory, files)


def replace_files(directory: Path, files: Mapping[str, str]) -> list[Path]:
    """Write files, given by name, and return their paths. A full disk leaves the old ones."""
    drafts = {directory / name: directory / f".{name}" for name in files}
    try:
        for path, draft in drafts.items():
            draft.unlink(missing_ok=True)
            # Set the mode before writing, so that other users can never read a secret.
            draft.touch(mode=0o644 if path.suffix in {".toml", ".pem"} else 0o600, exist_ok=False)
            draft.write_text(files[path.name], encoding="utf-8")
            # A node must still be able to read a key that root has renewed.
            with suppress(FileNotFoundError, PermissionError):
                old = path.stat()
                if hasattr(os, "chown"):  # Windows has no such owners.
                    os.chown(draft, old.st_uid, old.st_gid)
                draft.chmod(old.st_mode)
        return [_install(draft, path) for path, draft in drafts.items()]
    finally:
        for draft in drafts.values():
            draft.unlink(missing_ok=True)


def _install(draft: Path, path: Path) -> Path:
    """Overwrite an existing file if possible: a container that mounts it would miss a rename."""
    with suppress(FileNotFoundError, PermissionError):
        if not path.is_symlink() and path.stat().st_nlink == 1:
            with path.open("r+b") as file:  # Keeps the file's blocks, so it needs no space.
                file.write(draft.read_bytes())
                file.truncate()
            return path
    return draft.replace(path)


def node_file(plan: Plan, node: PlannedNode) -> str:
    """Render the configuration file of a standalone node or of a cluster's initial node."""
    addresses = node.addresses(secure=plan.secure)
    peer = {key: addresses.pop(key) for key in list(addresses) if key.startswith("peer_")}
    title = "A standalone node" if plan.standalone else f"Node {node.name} of cluster {plan.name}"
    lines = [f"# {title}. `chronos-node --print-config` shows every setting.", ""]
    lines += _toml(data_dir=plan.data_dir) if plan.standalone else _membership(plan, node, peer)
    lines += [
        "",
        "# The address for clients, and the address of /health, /ready and /metrics.",
        *_toml(**addresses),
    ]
    if plan.secure:
        lines += [
            "",
            "# TLS on all ports, and the token of the user admin, which turns on authentication.",
            *_toml(
                tls_cert=f"{plan.config_dir}/{node.name}.pem",
                tls_key=f"{plan.config_dir}/{node.name}.key",
                tls_ca=f"{plan.config_dir}/{CA}.pem",
                admin_token_file=f"{plan.config_dir}/{TOKEN_FILE}",
            ),
        ]
    elif not node.is_local:
        lines += [
            "# Clients are not authenticated and traffic is not encrypted: use a private network.",
            "insecure_i_know = true",
        ]
    if node.worker_settings:
        lines += [
            "",
            "# The machine's processes. Each further one takes the next peer port, and a client port.",
            *_toml(**node.worker_settings),
        ]
    return "\n".join(lines) + "\n"


def _membership(plan: Plan, node: PlannedNode, peer: Mapping[str, str]) -> list[str]:
    initial = ",".join(f"{one.name}={one.peer}" for one in plan.nodes)
    return [
        "# This node's name and data directory.",
        *_toml(node_id=node.name, data_dir=plan.data_dir_of(node)),
        "",
        "# The cluster's name and initial nodes. Keep both identical on all nodes and never",
        "# change them; add further nodes with `chronos cluster add`.",
        *_toml(cluster_name=plan.name, initial_cluster=initial),
        "",
        "# The address for peer connections, and the secret that all nodes share.",
        *_toml(**peer, cluster_secret_file=f"{plan.config_dir}/{SECRET_FILE}"),
        "",
        "# This node's rack or zone. Replicas of a partition are placed in different racks.",
        *_toml(rack=node.rack),
    ]


def _toml(**settings: str | int) -> list[str]:
    return [f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in settings.items()]


def joining_settings(
    node: PlannedNode, cluster_id: str, peers: Sequence[tuple[str, str]], *, secure: bool
) -> dict[str, str | int]:
    """Return the settings for a newly added node, except the paths of its directory and files."""
    settings: dict[str, str | int] = {
        "node_id": node.name,
        "cluster_name": cluster_id,
        "join": ",".join(f"{name}={address}" for name, address in peers),
        **node.addresses(secure=secure),
        **node.worker_settings,
    }
    return settings if secure or node.is_local else settings | {"insecure_i_know": True}
