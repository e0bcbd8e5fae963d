"""Keeps the configured number of workers running, and changes the cluster when that number does.

Every step can be repeated, and follows from the directories and the cluster's metadata. A start
therefore finishes whatever a crash has interrupted.

A worker that is added, replaced or retired never stops the machine. If it cannot start, status says
why, and the supervisor keeps trying. So the former number of workers always works again.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final

import msgspec
import trio

from chronosdb.client import Client
from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.setting_kinds import Address
from chronosdb.node.configuration.settings import ConfigError
from chronosdb.node.configuration.worker_addresses import FIRST_WORKER, worker_name
from chronosdb.node.datadir import worker_directories as directories
from chronosdb.node.datadir.bootstrap import bootstrap_record_path
from chronosdb.node.datadir.bootstrap_record import read_bootstrap_record
from chronosdb.node.datadir.worker_config import arguments, config_of
from chronosdb.node.datadir.worker_identity import (
    WorkersIdentity,
    first_peer_address,
    has_workers_identity,
    write_workers_identity,
)
from chronosdb.node.runtime.addresses import split_address
from chronosdb.node.runtime.backoff import Backoff
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.workers.findings import Findings
from chronosdb.node.workers.link import SupervisorLink
from chronosdb.node.workers.membership import Membership
from chronosdb.node.workers.preflight import directory_obstacle, port_obstacle
from chronosdb.node.workers.process import WorkerFailed, WorkerProcess, WorkerRemoved
from chronosdb.wal import DataDir

logger = logging.getLogger(__name__)

#: How long a drained worker gets to delete its logs. Those that were set aside never go.
_DELETION_S: Final = 10.0
_POLL_S: Final = 0.1
#: The pauses between attempts to start a worker that the machine can do without.
_RETRY_MIN_S: Final = 1.0
_RETRY_MAX_S: Final = 10.0


class WorkerSet:
    """The worker processes of one data directory."""

    def __init__(
        self,
        config: Config,
        env: Environment,
        identity: WorkersIdentity,
        connect: Callable[[str], AbstractAsyncContextManager[Client]],
        link: SupervisorLink,
        *,
        processes: list[WorkerProcess],
    ) -> None:
        self._config = config
        self._disk = env.disk
        self._network = env.network
        self._identity = identity
        self._connect = connect
        self._link = link
        self._membership = Membership(config, identity, self._connect_to_first)
        self._has_moved = identity.peers != first_peer_address(config)
        self._first_started = trio.Event()
        self.first = self._process(FIRST_WORKER, identity.first_name)
        self._findings = Findings(identity.machine, self.first.report)
        #: The workers that should be serving, starting with worker 1.
        self._processes = processes
        processes.append(self.first)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the workers until cancelled. Startup ends when all serve that may do so now.

        Raises:
            WorkerFailed: a needed worker failed to start, one failed to stop, or the machine was
                removed.
            ConfigError: a worker rejected its configuration.
        """
        directories.delete_discarded(self._disk, self._config.data_dir)
        if self._config.workers < self._identity.workers:
            # Before any drain, so that a start with the former number undoes it.
            self._record(workers=self._config.workers)
        numbers = {*range(FIRST_WORKER + 1, self._config.workers + 1), *self._surplus()}
        slots = [_Slot(number, is_needed=self._is_needed(number)) for number in sorted(numbers)]
        async with trio.open_nursery() as nursery:
            for slot in slots:
                nursery.start_soon(self._keep, slot)
            await nursery.start(self.first.run)
            self._first_started.set()
            for slot in slots:
                await slot.settled.wait()
            is_complete = all(slot.started.is_set() for slot in self._wanted(slots))
            if self._identity.machine or not is_complete:  # It may have to wait for long.
                nursery.start_soon(self._finish_changes, slots)
            else:
                await self._finish_changes(slots)
            task_status.started()

    def _is_needed(self, number: int) -> bool:
        """Tell whether the machine fails without a worker, because partitions were spread over it."""
        if number > self._identity.workers:
            return False
        return not self._identity.machine or self._stored_name(number) is not None

    def _wanted(self, slots: list[_Slot]) -> list[_Slot]:
        return [slot for slot in slots if slot.number <= self._config.workers]

    def _surplus(self) -> list[int]:
        numbers = directories.further_workers(self._disk, self._config.data_dir)
        return [number for number in numbers if number > self._config.workers]

    async def _finish_changes(self, slots: list[_Slot]) -> None:
        """Move partitions to the added workers, and then record their number and address."""
        wanted = self._wanted(slots)
        for slot in wanted:
            await slot.started.wait()
        if self._identity.machine and slots:
            # Workers that were a standalone node cannot record their machine at an older level.
            await self._membership.finalize_if_alone([one.name for one in self._processes])
        added = [slot.name for slot in wanted if slot.number > self._identity.workers]
        if added:
            await self._membership.wait_until_may_grow()
            await self._membership.spread(added)
        if added or self._has_moved:
            self._record(workers=self._config.workers, peers=first_peer_address(self._config))

    async def _keep(self, slot: _Slot) -> None:
        """Run a worker after the first. Replace it if it is removed, or retire it if surplus."""
        is_surplus = slot.number > self._config.workers
        if not self._identity.machine:
            await (self._retire_standalone(slot) if is_surplus else self._run_worker(slot))
            return
        if is_surplus and self._stored_name(slot.number) is None:
            await self._retire_unstarted(slot)
            return
        while True:
            try:
                await self._run_worker(slot)
            except* WorkerRemoved:
                logger.debug("the cluster has refused worker %s", slot.name)
            await self._membership.wait_until_removed(slot.name, slot.settled.set)
            self._forget(slot)
            slot.is_needed = False
            await self._persist(slot, partial(self._discard, slot))
            logger.info("worker %s has left the cluster", slot.name)
            if is_surplus:
                slot.settled.set()
                return
            slot.is_successor = True

    async def _retire_unstarted(self, slot: _Slot) -> None:
        """Remove a surplus worker that has no files, if it was admitted at all."""
        slot.settled.set()
        if (name := await self._membership.name_of(slot.number)) is not None:
            await self._membership.remove(name)
            await self._persist(slot, partial(self._discard, slot))

    async def _discard(self, slot: _Slot) -> None:
        await trio.lowlevel.checkpoint()
        directories.discard(self._disk, self._directory(slot.number))

    def _forget(self, slot: _Slot) -> None:
        self._processes[:] = [one for one in self._processes if one.name != slot.name]
        self._findings.clear(slot.number)

    async def _retire_standalone(self, slot: _Slot) -> None:
        """Drain a surplus worker. It stays a member, because a later start may need its name."""
        if directories.holds_partitions(self._disk, self._directory(slot.number)):
            await self._run_worker(slot)
            self._forget(slot)
        else:
            slot.settled.set()
            await self._membership.drain(worker_name(slot.number))

    async def _run_worker(self, slot: _Slot) -> None:
        """Admit a worker if it is new, and run it. Return only when a surplus one has retired."""
        stored = self._stored_name(slot.number)
        if stored:
            slot.name = stored
        else:
            await self._persist(slot, partial(self._admit, slot))
        async with trio.open_nursery() as tasks:
            if stored and self._has_moved:
                tasks.start_soon(self._membership.update_address, slot.number, slot.name)
            tasks.start_soon(self._persist, slot, partial(self._start, slot, tasks))
            if slot.number > self._config.workers:
                await slot.settled.wait()  # If it cannot start, other replicas may stand in.
                await self._retire(slot)
                tasks.cancel_scope.cancel()

    async def _persist(self, slot: _Slot, step: Callable[[], Awaitable[None]]) -> None:
        """Repeat a step until it succeeds. Its failure ends the machine only if `slot` is needed."""
        backoff = Backoff(_RETRY_MIN_S, _RETRY_MAX_S)
        while True:
            try:
                await step()
            except (WorkerFailed, ConfigError, OSError) as error:
                if slot.is_needed or isinstance(error, WorkerRemoved):
                    raise
                is_surplus = slot.number > self._config.workers
                if self._findings.failed(slot.number, str(error), is_surplus=is_surplus):
                    logger.warning("worker %d cannot start yet: %s", slot.number, error)
                slot.has_failed = True
                slot.settled.set()
                await trio.sleep(backoff.next_s())
            else:
                self._findings.clear(slot.number)
                return

    async def _start(self, slot: _Slot, tasks: trio.Nursery) -> None:
        """Start a worker. One that has failed to start counts for `/ready` only once it serves."""
        if not slot.is_needed:
            await self._check(slot)
        process = self._process(slot.number, slot.name)
        if not slot.has_failed:
            self._processes.append(process)
        try:
            await tasks.start(process.run)
        except Exception as error:
            if process in self._processes and not isinstance(error, WorkerRemoved):
                self._processes.remove(process)
            raise
        if process not in self._processes:
            self._processes.append(process)
        slot.started.set()
        slot.settled.set()
        if slot.is_successor:
            tasks.start_soon(self._membership.spread, [])

    async def _check(self, slot: _Slot) -> None:
        """Raise WorkerFailed if a worker's ports or directory would keep it from starting."""
        directory = self._directory(slot.number)
        if obstacle := await self._port_obstacle(slot) or directory_obstacle(self._disk, directory):
            raise WorkerFailed(f"it {obstacle}")

    async def _port_obstacle(self, slot: _Slot) -> str:
        config = config_of(self._config, self._identity, slot.number, worker_name(slot.number))
        return await port_obstacle(self._network, config)

    async def _admit(self, slot: _Slot) -> None:
        async def show(awaited: str) -> None:
            self._findings.waits(slot.number, awaited, await self._port_obstacle(slot))
            slot.settled.set()

        await self._membership.wait_until_may_grow(show)
        if not slot.is_needed:
            await self._check(slot)
        if not has_workers_identity(self._disk, self._config.data_dir):
            # A machine that joins gets its replicas from the operator's rebalance, as a node does.
            self._record(workers=self._config.workers if self._is_joining() else FIRST_WORKER)
        # Before the admission, so that a start with fewer workers finds the worker to retire.
        self._disk.mkdir(self._directory(slot.number))
        slot.name = await self._membership.admit(slot.number)

    def _is_joining(self) -> bool:
        directory = self._directory(FIRST_WORKER)
        record = read_bootstrap_record(self._disk, bootstrap_record_path(DataDir(directory)))
        joins = record is not None and record.joins and not record.replaces
        return joins and not directories.holds_partitions(self._disk, directory)

    async def _retire(self, slot: _Slot) -> None:
        logger.info("worker %s is surplus; it stops when its partitions have moved", slot.name)
        await self._membership.drain(slot.name)
        directory = self._directory(slot.number)
        with trio.move_on_after(_DELETION_S):
            while directories.holds_partitions(self._disk, directory):  # noqa: ASYNC110
                await trio.sleep(_POLL_S)
        if self._identity.machine:
            await self._membership.remove(slot.name)

    def _process(self, number: int, name: str) -> WorkerProcess:
        def command(before: str | None) -> list[str]:
            listen = None if before is None else Address(*split_address(before))
            return arguments(config_of(self._config, self._identity, number, name, listen=listen))

        return WorkerProcess(name, command, self._config.shutdown_timeout_ms / 1000, self._link)

    def _stored_name(self, number: int) -> str | None:
        return directories.stored_name(self._disk, self._directory(number))

    def _directory(self, number: int) -> str:
        return self._identity.directory_of(self._config.data_dir, number)

    def _record(self, **changes: object) -> None:
        self._identity = msgspec.structs.replace(self._identity, **changes)
        write_workers_identity(self._disk, self._config.data_dir, self._identity)

    @asynccontextmanager
    async def _connect_to_first(self) -> AsyncIterator[Client]:
        await self._first_started.wait()
        assert self.first.address is not None
        async with self._connect(self.first.address) as db:
            yield db


class _Slot:
    """The place of one worker after the first. Its name changes if the worker is replaced."""

    def __init__(self, number: int, *, is_needed: bool) -> None:
        self.number = number
        self.name = ""
        #: Whether the machine ends if the worker fails its first start.
        self.is_needed = is_needed
        self.has_failed = False
        #: Whether the worker replaces one that was removed, and so needs a share of the replicas.
        self.is_successor = False
        #: Set when a worker has served in this place.
        self.started = trio.Event()
        #: Set when the supervisor's startup need not wait for this place any longer.
        self.settled = trio.Event()
