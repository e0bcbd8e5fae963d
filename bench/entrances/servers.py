"""The servers that the piece `entrances` calls: ChronosDB, or Starlette and PostgreSQL."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.entrances.receiver import ALLOW_LOOPBACK
from bench.errors import BenchError
from bench.host import free_ports
from bench.lab import Lab, start_together
from bench.node_process import NodeProcess, addresses, cpu_s, worker_options
from bench.peers import postgres_queue
from bench.peers.server import POLL_S, ROOT, START_S_MAX
from chronosdb.client.cli.cluster_files import TOKEN_FILE, Plan, parse_node, write_files
from chronosdb.client.cli.cluster_secrets import security_files


@dataclass(frozen=True, slots=True)
class Setup:
    """How the servers are deployed."""

    nodes: int
    workers: int
    #: Whether they use TLS, and ChronosDB also a token.
    secure: bool


@dataclass(frozen=True, slots=True)
class Servers:
    """The addresses and credentials of running servers."""

    #: Returns the CPU time that all their processes have used.
    cpu_s: Callable[[], float]
    http_ports: Sequence[int]
    ca_file: str | None
    token: str | None
    #: Only ChronosDB has these.
    native: str = ""
    kafka: str = ""
    probe_ports: Sequence[int] = ()
    nodes: Sequence[NodeProcess] = ()


@contextmanager
def chronosdb(setup: Setup, checkout: Path | None, lab: Lab) -> Iterator[Servers]:
    """Start nodes with all entrances, from another `checkout` or else from this one."""
    http_ports = free_ports(setup.nodes)
    probe_ports = [] if checkout else free_ports(setup.nodes)
    kafka = [f"127.0.0.1:{free_ports(setup.workers)[0]}" for _ in http_ports]

    def start(home: Path, n: int) -> NodeProcess:
        options = ["--config", str(home / f"n{n}.toml"), *ALLOW_LOOPBACK]
        options += ["--http", f"127.0.0.1:{http_ports[n]}", "--kafka-listen", kafka[n]]
        if probe_ports:
            options += ["--http-probes", f"127.0.0.1:{probe_ports[n]}"]
        if setup.nodes == 1:
            options += worker_options(setup.workers)
        else:
            options += ["--workers", str(setup.workers), "--workers-port", "0"]
        (home / f"n{n}").mkdir()
        return NodeProcess(home / f"n{n}", options, checkout=checkout)

    with lab.home() as home, ExitStack() as stack:
        credentials = _write_files(setup, home)
        nodes = start_together(stack, partial(start, home), setup.nodes)

        def used_s() -> float:
            return sum(sum(node.cpu_s_by_process()) for node in nodes)

        yield Servers(
            used_s, http_ports, *credentials, addresses(nodes), ",".join(kafka), probe_ports, nodes
        )


@contextmanager
def table_service(setup: Setup, lab: Lab) -> Iterator[Servers]:
    """Start one process of uvicorn, and PostgreSQL with a standby for each further node."""
    [port] = free_ports(1)
    command = [sys.executable, "-m", "uvicorn", "bench.entrances.table_service:app"]
    command += ["--port", str(port), "--log-level", "warning"]
    with lab.home() as home, postgres_queue.serving(lab, setup.nodes) as (queue, database_s):
        credentials = _write_files(setup, home)
        if setup.secure:
            command += [f"--ssl-certfile={home}/n0.pem", f"--ssl-keyfile={home}/n0.key"]
        environment = os.environ | {"PGPORT": str(queue.port)}
        with subprocess.Popen(command, cwd=ROOT, env=environment) as service:
            try:
                _wait_until_listening(service, port)
                yield Servers(lambda: cpu_s(service.pid) + sum(database_s()), [port], *credentials)
            finally:
                service.kill()


def _write_files(setup: Setup, home: Path) -> tuple[str | None, str | None]:
    """Write the nodes' settings and certificates; return the CA's file and the token, if any."""
    ports = [free_ports(setup.workers)[0] for _ in range(setup.nodes)]
    nodes = tuple(parse_node(f"n{n}=127.0.0.1:{port}") for n, port in enumerate(ports))
    plan = Plan("bench", nodes, str(home), str(home), setup.secure, standalone=setup.nodes == 1)
    files = security_files(plan, ())
    write_files(plan, home, files)
    return (str(home / "ca.pem"), files[TOKEN_FILE].strip()) if setup.secure else (None, None)


def _wait_until_listening(service: subprocess.Popen[bytes], port: int) -> None:
    deadline_s = time.monotonic() + START_S_MAX
    while service.poll() is None and time.monotonic() < deadline_s:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(POLL_S)
    raise BenchError("uvicorn did not start; see its output above")
