"""The manual's nginx and HAProxy in front of some machines, with only their addresses changed."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from tests.process.harness import free_port
from tests.process.http_support import block, haproxy, nginx
from tests.process.machine_cluster import MachineCluster


class Balancers(NamedTuple):
    """Where clients reach the balancers."""

    nginx_url: str
    haproxy_url: str
    native_address: str


@asynccontextmanager
async def balancers(folder: Path, cluster: MachineCluster) -> AsyncIterator[Balancers]:
    http_port = free_port()
    native_port = free_port()
    settings = _for_http(folder, cluster, http_port) + _for_native(cluster, native_port)
    with (folder / "haproxy.log").open("wb") as log:
        async with (
            nginx(folder, _for_nginx(cluster), log="nginx.log") as url,
            haproxy(folder, f"global\n  maxconn 500\n{settings}", http_port, log=log),
        ):
            scheme = "https" if cluster.pki else "http"
            yield Balancers(
                url.replace("localhost", "127.0.0.1") + "/chronos",
                f"{scheme}://127.0.0.1:{http_port}",
                f"127.0.0.1:{native_port}",
            )


def _for_nginx(cluster: MachineCluster) -> str:
    """Return the settings, with all machines in place of the one server of the upstream."""
    # Without `max_fails=0`, nginx shuns a node for 10 s, in which time all three may have refused.
    servers = "".join(f"server {one.http} max_fails=0;" for one in cluster.machines.values())
    text = block("docs/http.md", "nginx", "proxy_pass")
    text, count = re.subn(r"\bserver \S+:8080[^;]*;", servers, text)
    assert count == 1, text
    return text.replace("http://", "https://") if cluster.pki else text


def _for_http(folder: Path, cluster: MachineCluster, port: int) -> str:
    text = block("docs/http.md", "text", "mode http")
    bind = f"bind 127.0.0.1:{port}"
    if pki := cluster.pki:
        pair = folder / "haproxy.pem"
        pair.write_text(Path(pki.cert).read_text() + Path(pki.key).read_text())
        bind += f" ssl crt {pair}"
        text = text.replace("default-server", f"default-server ssl ca-file {pki.ca}")
    places = {name: machine.http for name, machine in cluster.machines.items()}
    return _with_servers(text.replace("bind :8080", bind), places)


def _for_native(cluster: MachineCluster, port: int) -> str:
    text = block("docs/deployment.md", "text", "mode tcp").replace(" port 8080", "")
    if not cluster.pki:
        text = text.replace(" check-ssl verify none", "")
    places = {
        name: f"{machine.address} port {machine.http.rpartition(':')[2]}"
        for name, machine in cluster.machines.items()
    }
    return _with_servers(text.replace("bind :9000", f"bind 127.0.0.1:{port}"), places)


def _with_servers(text: str, places: dict[str, str]) -> str:
    """Put the machines into HAProxy's `server` lines, and drop the lines of those that are absent."""

    def line(found: re.Match[str]) -> str:
        start, name, end = found.groups()
        return start + places[name] + end if name in places else ""

    return re.sub(r"^( *server \S+ )(\w+):\d+(.*\n)", line, text, flags=re.MULTILINE)
