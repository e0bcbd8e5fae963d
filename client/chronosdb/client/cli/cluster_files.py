"""Generation of the node configuration files and the shared secret for a new cluster."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from chronosdb.client.network.addresses import Address, parse_addresses
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.limits import NAME_PATTERN

SECRET_FILE: Final = "secret"  # noqa: S105 - the name of the file
_SECRET_BYTES: Final = 32
_NODES_MAX: Final = 7
_PEER_PORT: Final = 9001
_HTTP_PORT: Final = 8080
_NODE: Final = re.compile(NAME_PATTERN)


@dataclass(frozen=True, slots=True)
class PlannedNode:
    """A node's name and peer address."""

    name: str
    peer: Address

    @property
    def client(self) -> Address:
        """The address that clients connect to. Its port is the node's peer port minus one."""
        return Address(self.peer.host, self.peer.port - 1)

    @property
    def http(self) -> str:
        """The node's HTTP address on 127.0.0.1.

        The port is at a fixed distance from the peer port, so nodes on one host do not collide.
        """
        port = _HTTP_PORT + self.peer.port - _PEER_PORT
        return f"127.0.0.1:{port}" if 0 < port < 65_536 else "off"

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


def write_files(plan: Plan, out: Path) -> list[Path]:
    """Write the secret and each node's configuration into `out`, and return the paths.

    Raises:
        FileExistsError: one of the files already exists; nothing was written.
        OSError: a file cannot be written.
    """
    files = {out / SECRET_FILE: Seams().random_bytes(_SECRET_BYTES).hex() + "\n"}
    files |= {out / f"{node.name}.toml": node_file(plan, node) for node in plan.nodes}
    for path in files:
        if path.exists():
            raise FileExistsError(
                f"{path} already exists: choose another --out, or remove it first"
            )
    out.mkdir(parents=True, exist_ok=True)
    for path, text in files.items():
        # Set the mode before writing, so that other users can never read the secret.
        path.touch(mode=0o600 if path.name == SECRET_FILE else 0o644, exist_ok=False)
        path.write_text(text)
    return list(files)


def node_file(plan: Plan, node: PlannedNode) -> str:
    """Render the configuration file of one of a cluster's initial nodes."""
    initial = ",".join(f"{one.name}={one.peer}" for one in plan.nodes)
    lines = [
        f"# Node {node.name} of cluster {plan.name}. `chronos-node --print-config` shows every setting.",
        "",
        "# This node's name and data directory.",
        f'node_id = "{node.name}"',
        f'data_dir = "{plan.data_dir_of(node)}"',
        "",
        "# The cluster's name and initial nodes. Keep both identical on all nodes and never",
        "# change them; add further nodes with `chronos cluster add`.",
        f'cluster_name = "{plan.name}"',
        f'initial_cluster = "{initial}"',
        "",
        "# The address for peer connections, and the secret that all nodes share.",
        f'peer_listen = "{node.peer}"',
        f'cluster_secret_file = "{plan.config_dir}/{SECRET_FILE}"',
        "",
        "# This node's rack or zone. Replicas of a partition are placed in different racks.",
        'rack = ""',
        "",
        "# The address for clients, and the address of /health, /ready and /metrics.",
        f'listen = "{node.client}"',
        f'http = "{node.http}"',
    ]
    if not node.is_local:
        lines += [
            "# Clients are not authenticated and traffic is not encrypted: use a private network.",
            "insecure_i_know = true",
        ]
    return "\n".join(lines) + "\n"


def joining_settings(
    node: PlannedNode, cluster_id: str, peers: Sequence[tuple[str, str]]
) -> dict[str, str | bool]:
    """Return the settings for a newly added node, except its data directory and secret."""
    settings: dict[str, str | bool] = {
        "node_id": node.name,
        "cluster_name": cluster_id,
        "join": ",".join(f"{name}={address}" for name, address in peers),
        "peer_listen": str(node.peer),
        "listen": str(node.client),
        "http": node.http,
    }
    return settings if node.is_local else settings | {"insecure_i_know": True}
