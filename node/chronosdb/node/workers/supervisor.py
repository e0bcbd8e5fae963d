"""The supervisor, which starts the workers in dependency order and keeps them running.

It stores no events and only relays HTTP requests, so it rarely fails. If it does exit, the workers
exit too.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from chronosdb.client import connect
from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.setting_kinds import Address
from chronosdb.node.configuration.worker_addresses import FIRST_WORKER, worker_name
from chronosdb.node.datadir import worker_identity
from chronosdb.node.datadir.admin_token import read_admin_token
from chronosdb.node.datadir.bootstrap import bootstrap_record_path
from chronosdb.node.datadir.markers import check_complete
from chronosdb.node.datadir.worker_config import arguments, config_of
from chronosdb.node.frontends.http import server
from chronosdb.node.frontends.http.guard import Guard
from chronosdb.node.runtime.addresses import split_address
from chronosdb.node.runtime.budget import Budget
from chronosdb.node.runtime.environment import Environment, address_in_errors
from chronosdb.node.tls.node_tls import NodeTls
from chronosdb.node.workers.endpoints import WorkerEndpoints
from chronosdb.node.workers.membership import admit, retire
from chronosdb.node.workers.process import WorkerProcess
from chronosdb.node.workers.proxy import WorkerProxy
from chronosdb.wal import DataDir

logger = logging.getLogger(__name__)

_JOIN_S: Final = 60.0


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
        self._stop = trio.Event()

    def stop(self) -> None:
        """Begin stopping all workers; `run` returns when they have exited."""
        self._stop.set()

    async def run(self, task_status: trio.TaskStatus[Ready] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the workers running until stopped.

        Raises:
            Locked: another process uses the data directory.
            ConfigError: the settings contradict the data directory.
            WorkerFailed: a worker failed to start or to stop cleanly.
            OSError: an address cannot be bound, or a directory cannot be created.
        """
        config = self._config
        disk = self._env.disk
        disk.mkdir(config.data_dir)
        lock = disk.lock(DataDir(config.data_dir).lock)
        try:
            check_complete(disk, config.data_dir)
            identity = worker_identity.load_or_create_workers(self._env, config)
            workers = self._workers(identity)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._cancel_on_stop, nursery.cancel_scope)
                self._tls.start_reloading(nursery)
                if config.http is not None:
                    pages = self._endpoints(list(workers.values()))
                    output = Budget(config.output_budget_bytes, "output_budget")
                    nursery.start_soon(output.run)
                    with address_in_errors(str(config.http)):
                        await nursery.start(
                            partial(server.serve, output=output),
                            pages,
                            str(config.http),
                            self._tls.acceptor,
                            config.http_idle_timeout_ms,
                        )
                await self._start(nursery, workers, identity)
                address = workers[FIRST_WORKER].address
                assert address is not None
                task_status.started(Ready(f"with {config.workers} workers", address))
        finally:
            lock.release()

    def _endpoints(self, workers: list[WorkerProcess]) -> WorkerEndpoints:
        config = self._config
        network = self._tls.network(workers=True)
        secret = self._env.disk.read_file(worker_identity.secret_path(config.data_dir)).strip()
        endpoints = WorkerEndpoints(workers, network, secret)
        endpoints.site = Guard(WorkerProxy(workers, network, secret), config, self._tls.covers)
        return endpoints

    async def _cancel_on_stop(self, scope: trio.CancelScope) -> None:
        await self._stop.wait()
        scope.cancel()

    def _workers(self, identity: worker_identity.WorkersIdentity) -> dict[int, WorkerProcess]:
        config = self._config

        def command(number: int, before: str | None) -> list[str]:
            listen = None if before is None else Address(*split_address(before))
            worker = config_of(config, number, cluster_id=identity.cluster_id, listen=listen)
            return arguments(worker)

        stop_timeout_s = config.shutdown_timeout_ms / 1000
        return {
            n: WorkerProcess(worker_name(n), partial(command, n), stop_timeout_s)
            for n in range(FIRST_WORKER, FIRST_WORKER + config.workers)
        }

    async def _start(
        self,
        nursery: trio.Nursery,
        workers: dict[int, WorkerProcess],
        identity: worker_identity.WorkersIdentity,
    ) -> None:
        """Start the existing workers, then add new ones to their cluster; wait until all serve."""
        config = self._config
        disk = self._env.disk
        gone = worker_identity.retired(disk, config)
        new = [n for n in workers if n != FIRST_WORKER and not self._is_admitted(n)]
        grown = [n for n in workers if n > identity.workers]
        joining = sorted({*new, *grown})
        await _start_together(nursery, [workers[n] for n in workers if n not in joining])
        if joining or gone:
            async with connect(
                _connect_address(workers[FIRST_WORKER].address),
                tls=self._tls.workers_context(),
                token=self._admin_token,
                timeout=_JOIN_S,
            ) as db:
                await admit(db, config, joining)
                await _start_together(nursery, [workers[n] for n in joining])
                await retire(db, gone)
                if grown:
                    moved = await db.cluster.rebalance()
                    logger.info("reassigning %d partitions to the new workers", moved)
        if identity.workers != config.workers:
            worker_identity.write_worker_count(disk, config.data_dir, identity, config.workers)

    def _is_admitted(self, number: int) -> bool:
        """Return whether a worker's data directory shows that it has joined the cluster before."""
        directory = DataDir(worker_identity.directory_of(self._config.data_dir, number))
        return self._env.disk.exists(bootstrap_record_path(directory))


async def _start_together(nursery: trio.Nursery, workers: list[WorkerProcess]) -> None:
    """Start workers concurrently and wait until all are serving."""
    async with trio.open_nursery() as starting:
        for worker in workers:
            starting.start_soon(nursery.start, worker.run)


def _connect_address(address: str | None) -> str:
    """Return the address for connecting to a worker, replacing a wildcard host with loopback."""
    assert address is not None
    where = Address(*split_address(address))
    if not where.is_wildcard:
        return address
    return str(Address("::1" if ":" in where.host else "127.0.0.1", where.port))
