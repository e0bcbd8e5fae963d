"""Keeps the configured number of workers running, and changes the cluster when that number does.

Every step can be repeated, and follows from the directories and the cluster's metadata. A start
therefore finishes whatever a crash has interrupted.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

import msgspec
import trio

from chronosdb.client import Client
from chronosdb.node.configuration.config import Config
from chronosdb.node.configuration.setting_kinds import Address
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
from chronosdb.node.workers.link import SupervisorLink
from chronosdb.node.workers.membership import Membership
from chronosdb.node.workers.process import WorkerProcess, WorkerRemoved
from chronosdb.wal import DataDir, Disk

logger = logging.getLogger(__name__)

#: How long a drained worker gets to delete its logs. Those that were set aside never go.
_DELETION_S: Final = 10.0
_POLL_S: Final = 0.1


class WorkerSet:
    """The worker processes of one data directory."""

    def __init__(
        self,
        config: Config,
        disk: Disk,
        identity: WorkersIdentity,
        connect: Callable[[str], AbstractAsyncContextManager[Client]],
        link: SupervisorLink,
        *,
        processes: list[WorkerProcess],
    ) -> None:
        self._config = config
        self._disk = disk
        self._identity = identity
        self._connect = connect
        self._link = link
        self._membership = Membership(config, identity, self._connect_to_first)
        self._has_moved = identity.peers != first_peer_address(config)
        self._first_started = trio.Event()
        self.first = self._process(FIRST_WORKER, identity.first_name)
        #: The workers that should be serving, starting with worker 1.
        self._processes = processes
        processes.append(self.first)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the workers until cancelled. Startup ends when all serve that may do so now.

        Raises:
            WorkerFailed: a worker failed to start or to stop, or the machine was removed.
            ConfigError: a worker rejected its configuration.
        """
        directories.delete_discarded(self._disk, self._config.data_dir)
        if self._config.workers < self._identity.workers:
            # Before any drain, so that a start with the former number undoes it.
            self._record(workers=self._config.workers)
        numbers = {*range(FIRST_WORKER + 1, self._config.workers + 1), *self._surplus()}
        slots = [_Slot(number) for number in sorted(numbers)]
        async with trio.open_nursery() as nursery:
            for slot in slots:
                nursery.start_soon(self._keep, slot)
            await nursery.start(self.first.run)
            self._first_started.set()
            for slot in slots:
                await slot.settled.wait()
            if self._identity.machine:  # It may have to wait for other machines.
                nursery.start_soon(self._finish_changes, slots)
            else:
                await self._finish_changes(slots)
            task_status.started()

    def _surplus(self) -> list[int]:
        numbers = directories.further_workers(self._disk, self._config.data_dir)
        return [number for number in numbers if number > self._config.workers]

    async def _finish_changes(self, slots: list[_Slot]) -> None:
        """Move partitions to the added workers, and then record their number and address."""
        wanted = [slot for slot in slots if slot.number <= self._config.workers]
        for slot in wanted:
            await slot.started.wait()
        if self._identity.machine and slots:
            # Workers that were a standalone node cannot record their machine at an older level.
            await self._membership.finalize_if_alone([one.name for one in self._processes])
        added = [slot.name for slot in wanted if slot.number > self._identity.workers]
        if added:
            await self._membership.wait_until_may_grow(lambda: None)
            await self._membership.spread(added)
        if added or self._has_moved:
            self._record(workers=self._config.workers, peers=first_peer_address(self._config))

    async def _keep(self, slot: _Slot) -> None:
        """Run a worker after the first. Replace it if it is removed, or retire it if surplus."""
        directory = self._directory(slot.number)
        is_surplus = slot.number > self._config.workers
        if not self._identity.machine:
            await (self._retire_standalone(slot) if is_surplus else self._run_worker(slot))
            return
        while True:
            try:
                await self._run_worker(slot)
            except* WorkerRemoved:
                logger.debug("the cluster has refused worker %s", slot.name)
            await self._membership.wait_until_removed(slot.name, slot.settled.set)
            self._processes[:] = [one for one in self._processes if one.name != slot.name]
            directories.discard(self._disk, directory)
            logger.info("worker %s has left the cluster", slot.name)
            if is_surplus:
                slot.settled.set()
                return

    async def _retire_standalone(self, slot: _Slot) -> None:
        """Drain a surplus worker. It stays a member, because a later start may need its name."""
        if directories.holds_partitions(self._disk, self._directory(slot.number)):
            await self._run_worker(slot)
            self._processes[:] = [one for one in self._processes if one.name != slot.name]
        else:
            slot.settled.set()
            await self._membership.drain(worker_name(slot.number))

    async def _run_worker(self, slot: _Slot) -> None:
        """Admit a worker if it is new, and run it. Return only when a surplus one has retired."""
        stored = directories.stored_name(self._disk, self._directory(slot.number))
        slot.name = stored or await self._admit(slot)
        process = self._process(slot.number, slot.name)
        self._processes.append(process)
        async with trio.open_nursery() as tasks:
            if stored and self._has_moved:
                tasks.start_soon(self._membership.update_address, slot.number, slot.name)
            await tasks.start(process.run)
            slot.started.set()
            slot.settled.set()
            if slot.number > self._config.workers:
                await self._retire(slot)
                tasks.cancel_scope.cancel()

    async def _admit(self, slot: _Slot) -> str:
        await self._membership.wait_until_may_grow(slot.settled.set)
        if not has_workers_identity(self._disk, self._config.data_dir):
            # A machine that joins gets its replicas from the operator's rebalance, as a node does.
            self._record(workers=self._config.workers if self._is_joining() else FIRST_WORKER)
        # Before the admission, so that a start with fewer workers finds the worker to retire.
        self._disk.mkdir(self._directory(slot.number))
        return await self._membership.admit(slot.number)

    def _is_joining(self) -> bool:
        directory = self._directory(FIRST_WORKER)
        record = read_bootstrap_record(self._disk, bootstrap_record_path(DataDir(directory)))
        joins = record is not None and record.joins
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

    def __init__(self, number: int) -> None:
        self.number = number
        self.name = ""
        #: Set when a worker has served in this place.
        self.started = trio.Event()
        #: Set when the supervisor's startup need not wait for this place any longer.
        self.settled = trio.Event()
