"""Starts a cell's machines, balancers and applications."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from bench.host import free_ports
from chronosdb.client import Client
from tests.process.cluster_nodes import FOUNDERS
from tests.process.faults_machine import SyncDelay
from tests.process.loopback_receiver import loopback_receiver
from tests.process.machine_cluster import MachineCluster, machine_cluster
from tests.process.outages.launching import COMMANDS, PRODUCER, program, python, typescript
from tests.process.outages.records import run_webhook_job
from tests.process.outages.restarts.balancers import Balancers, balancers
from tests.process.outages.restarts.cells import Cell
from tests.process.typescript.toolchain import build
from tests.support.pki import Pki
from tests.support.releases import extract
from tests.support.waiting import until

#: The consumers whose topics have their names.
OWN_TOPICS: Final = ("typescript", "http", "webhook", "kafka")
#: The longest wait for something that must happen. It only has to tell slow from stuck.
PATIENCE_S: Final = 120.0


class Deployment(NamedTuple):
    """A running cell. Its folder has all logs and records."""

    cell: Cell
    folder: Path
    cluster: MachineCluster
    db: Client
    programs: dict[str, trio.Process]
    disk: SyncDelay | None

    def slow_disk(self, *, is_on: bool) -> None:
        if self.disk:
            self.disk.set("all", is_on * self.cell.fsync_ms / 1000)


@asynccontextmanager
async def deployed(folder: Path, cell: Cell, release: str | None) -> AsyncIterator[Deployment]:
    """Run a cell with today's clients, and with the nodes of a commit if one is given."""
    await trio.Path(folder).mkdir(parents=True)
    package = await build(folder / "built") / "src/index.js"
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        receiver = await enter(loopback_receiver())
        receiver.respond = lambda call: run_webhook_job(folder, call)
        allowed = {"webhook_allow": receiver.origin, "webhook_allow_net": "127.0.0.1"}
        cluster = await enter(machine_cluster(folder, workers=cell.workers, **allowed))
        disk = SyncDelay(folder / "disk") if cell.fsync_ms else None
        cluster.wrapper += extract(release, folder / "release") if release else ()
        cluster.wrapper += disk.wrapper("all") if disk else ()
        _plan(cluster, folder, cell)
        await cluster.start(*cluster.machines)
        db = await enter(cluster.connect(PATIENCE_S))
        await until(lambda: _has_all_nodes(db, cell), PATIENCE_S, every_s=0.5)
        await _create_topics(db, cell, receiver.origin)
        settings = _settings(cell, cluster, await enter(balancers(folder, cluster)))
        programs = {
            name: await enter(program(folder, name, command, settings))
            for name, command in _commands(package).items()
        }
        site = Deployment(cell, folder, cluster, db, programs, disk)
        site.slow_disk(is_on=True)
        yield site


def _plan(cluster: MachineCluster, folder: Path, cell: Cell) -> None:
    machines = [cluster.plan(name) for name in FOUNDERS[: cell.nodes]]
    founders = ",".join(f"{one.name}={one.peer_address}" for one in machines)
    pki = cluster.pki = Pki(folder / "pki") if cell.tls else None
    for machine in machines:
        machine.settings["kafka_listen"] = f"127.0.0.1:{free_ports(cell.workers)[0]}"
        if cell.nodes > 1:
            machine.settings |= {"node_id": machine.name, "initial_cluster": founders}
        if pki:
            machine.settings |= pki.settings | {"admin_token_file": pki.token_file}


async def _has_all_nodes(db: Client, cell: Cell) -> bool:
    status = await db.cluster.status()
    reached = sum(node.reached for node in status.nodes)
    return reached == cell.nodes * cell.workers and not status.moving


async def _create_topics(db: Client, cell: Cell, webhook_url: str) -> None:
    for topic in OWN_TOPICS:
        await db.create_topic(topic, 3)
    for topic in cell.python_topics:
        await db.create_topic(topic, cell.partitions_per_topic)
        await db.create_group(topic, "g")
    await db.webhooks.create("webhook", "g", webhook_url, timeout="10m")


def _commands(package: Path) -> dict[str, list[str]]:
    return COMMANDS | {
        "typescript": typescript("worker", package),
        # A worker that is late keeps its jobs, unless another member can take them.
        "python-2": COMMANDS["python"],
        "typescript-2": typescript("worker", package),
        "http": python("http_worker"),
        "producer": PRODUCER,
        "publishers": python("publishers"),
        "publisher": typescript("publisher", package),
    }


def _settings(cell: Cell, cluster: MachineCluster, fronts: Balancers) -> dict[str, Any]:
    machines = cluster.machines.values()
    urls = [f"{'https' if cell.tls else 'http'}://{one.http}" for one in machines]
    direct = {name: urls[n:] + urls[:n] for n, name in enumerate(cluster.machines)}
    return {
        "servers": fronts.native_address if cell.balanced else cluster.servers,
        "urls": fronts.haproxy_url if cell.balanced else ",".join(urls),
        "routes": direct | {"nginx": [fronts.nginx_url], "haproxy": [fronts.haproxy_url]},
        "kafka": ",".join(one.settings["kafka_listen"] for one in machines),
        "ca": cluster.pki and cluster.pki.ca,
        "user": "admin",
        "token": cluster.pki and cluster.pki.token,
        "python_topics": cell.python_topics,
        "commits_each_job": True,
    }
