"""The supervisor, which starts the workers in dependency order and keeps them running.

It stores no events and passes HTTP requests or connections on to the workers, so it rarely fails. If it does
exit, the workers exit too.
"""

import re
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from chronosdb.client import Client, connect
from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.setting_kinds import Address
from chronosdb.node.datadir.admin_token import read_admin_token
from chronosdb.node.datadir.markers import check_complete
from chronosdb.node.datadir.worker_identity import (
    WORKERS_LOCK,
    WorkersIdentity,
    load_or_create_workers,
)
from chronosdb.node.frontends.http.forwarded import with_forwarded_client
from chronosdb.node.frontends.http.guard import Guard
from chronosdb.node.frontends.http.server import Server
from chronosdb.node.processes.endpoints import WorkerEndpoints
from chronosdb.node.processes.link import SupervisorLink
from chronosdb.node.processes.process import WorkerProcess
from chronosdb.node.processes.proxy import WorkerProxy
from chronosdb.node.processes.worker_set import WorkerSet
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.life_cycle import Deadline
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.runtime.network.socket_passing import peek
from chronosdb.node.runtime.network.streams import TcpStream
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.node.tls.node_tls import NodeTls
from chronosdb.wal import DataDir
from chronosdb.wal.layout import join

_REQUEST_S: Final = 15.0
_SECRET_BYTES: Final = 32
_ANY_PORT: Final = "127.0.0.1:0"
_PROBE: Final = re.compile(rb"(GET|HEAD) /(health|ready|in-sync|metrics)[ ?]")
_PEEK_BYTES: Final = 32
_PEEK_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Ready:
    """The startup result, reported once all workers are serving."""

    #: Shown in place of a node name.
    name: str
    #: Worker 1's address, to which clients connect first.
    address: str


class Supervisor:
    """Runs the workers of one data directory, with the same `run` and `stop` as a `Node`."""

    def __init__(self, config: Config, env: Environment | None = None) -> None:
        self._config = config
        self._env = env or Environment()
        self._tls = NodeTls(self._env, config)
        self._admin_token = read_admin_token(self._env.disk, config.admin_token_file)
        self._secret = self._env.random.randbytes(_SECRET_BYTES).hex().encode()
        self._processes: list[WorkerProcess] = []
        self._turn = 0
        self._stop = trio.Event()
        self._life = self._env.life
        #: The machine's HTTP port.
        self._http: Server | None = None

    def stop(self) -> None:
        """Begin stopping all workers; `run` returns when they have exited."""
        self._stop.set()

    async def run(self, task_status: trio.TaskStatus[Ready] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the workers running until stopped.

        Raises:
            Locked: another process uses the data directory.
            ConfigError: the settings contradict the data directory.
            WorkerFailed: a worker that the machine already had failed to start, or any to stop.
            OSError: an address cannot be bound, or a directory cannot be created.
        """
        config = self._config
        disk = self._env.disk
        disk.mkdir(config.data_dir)
        with self._locked_directory() as identity:
            pages = self._endpoints()
            async with trio.open_nursery() as nursery:
                in_cluster = bool(identity.machine)
                shut_down = partial(self._shut_down_on_stop, in_cluster=in_cluster)
                nursery.start_soon(shut_down, nursery.cancel_scope)
                nursery.start_soon(self._life.reachability.follow, self._note_reachable)
                self._tls.start_reloading(nursery)
                link = await self._serve_http(nursery, pages, in_cluster=in_cluster)
                workers = WorkerSet(
                    config, self._env, identity, self._connect, link, processes=self._processes
                )
                await nursery.start(workers.run)
                nursery.start_soon(workers.findings.follow, pages.admission)
                self._life.serve()
                self._life.finish_start()
                assert workers.first.address is not None
                name = f"{identity.machine} with {config.workers} workers".lstrip()
                task_status.started(Ready(name, workers.first.address))

    @contextmanager
    def _locked_directory(self) -> Iterator[WorkersIdentity]:
        """Lock the data directory, set it up for workers, and yield their identity."""
        disk = self._env.disk
        data_dir = DataDir(self._config.data_dir)
        with ExitStack() as locks, ExitStack() as node_lock:
            node_lock.callback(disk.lock(data_dir.lock).release)
            locks.callback(disk.lock(join(data_dir.path, WORKERS_LOCK)).release)
            check_complete(disk, data_dir.path)
            identity = load_or_create_workers(self._env, self._config)
            if identity.first:  # Worker 1 lives in this directory, and takes its lock.
                node_lock.close()
            yield identity

    async def _serve_http(
        self, nursery: trio.Nursery, pages: WorkerEndpoints, *, in_cluster: bool
    ) -> SupervisorLink:
        """Open the machine's HTTP port, and the port at which workers ask for its pages."""
        config = self._config
        if config.http is None:
            return SupervisorLink()
        output = Budget(config.output_budget_bytes, "output_budget")
        nursery.start_soon(output.run)
        server = partial(
            Server,
            tls=self._tls.acceptor,
            idle_timeout_ms=config.http_idle_timeout_ms,
            output=output,
            clock=self._env.clock,
        )
        is_direct = config.workers_http == "direct" or (
            config.workers_http == "auto" and in_cluster
        )
        hand_over = self._hand_over if is_direct else None
        assert isinstance(pages.site, Guard)
        self._http = server(pages, hand_over=hand_over, pacing=pages.site.pacing)
        await self._http.start(nursery, config.http)
        if config.http_probes is not None:
            await server(pages.serve_probe).start(nursery, config.http_probes)
        private = server(with_forwarded_client(pages, self._secret))
        address = await nursery.start(private.listen, _ANY_PORT)
        return SupervisorLink(self._secret.decode(), str(config.http), address)

    async def _hand_over(self, connection: TcpStream) -> bool:
        """Pass a new HTTP connection to the next worker that can take it, if there is one.

        Probes stay here, so that a worker's crash cannot break one. With TLS they cannot be told
        apart, and need the port `http_probes` for that.
        """
        if _PROBE.match(await peek(connection, _PEEK_BYTES, _PEEK_S)):
            return False
        for _ in self._processes:
            self._turn = (self._turn + 1) % len(self._processes)
            if self._processes[self._turn].hand_over(connection):
                return True
        return False

    def _endpoints(self) -> WorkerEndpoints:
        network = self._tls.network(workers=True)
        endpoints = WorkerEndpoints(self._processes, network, self._secret, self._life)
        proxy = WorkerProxy(self._processes, network, self._secret, self._life)
        endpoints.site = Guard(
            proxy, self._config, self._tls.covers, endpoints.requests, endpoints.admission
        )
        return endpoints

    def _note_reachable(self) -> None:
        for process in self._processes:
            process.note_reachable()

    async def _shut_down_on_stop(self, scope: trio.CancelScope, *, in_cluster: bool) -> None:
        """Take the steps of `life_cycle.py`. Cancelling `scope` makes the workers take the last."""
        await self._stop.wait()
        life = self._life
        if life.takes_requests:
            life.drain(self._config.shutdown_timeout_ms / 1000)
            if self._http is not None:
                self._http.drain()
            with trio.move_on_at(life.deadline_s(Deadline.REQUESTS)):
                async with trio.open_nursery() as draining:
                    for process in self._processes:
                        draining.start_soon(process.drain)
                if self._http is not None:
                    await self._http.close(in_cluster=in_cluster)
        await life.end()
        scope.cancel()

    def _connect(self, address: str) -> AbstractAsyncContextManager[Client]:
        return connect(
            _connect_address(address),
            tls=self._tls.workers_context(),
            token=self._admin_token,
            timeout=_REQUEST_S,
        )


def _connect_address(address: str) -> str:
    """Return the address for connecting to a worker, replacing a wildcard host with loopback."""
    where = Address(*split_address(address))
    if not where.is_wildcard:
        return address
    return str(Address("::1" if ":" in where.host else "127.0.0.1", where.port))
