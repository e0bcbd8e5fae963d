"""Keeps the configured number of workers running, and changes the cluster when that number does.

Every step can be repeated, and follows from the directories and the cluster's metadata. A start
therefore finishes whatever a crash has interrupted.

A worker that is added, replaced or retired never stops the machine. If it cannot start, status says
why, and the supervisor keeps trying. So the former number of workers always works again.
"""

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
from chronosdb.node.processes.findings import Findings
from chronosdb.node.processes.link import SupervisorLink
from chronosdb.node.processes.membership import Membership
from chronosdb.node.processes.preflight import directory_obstacle, port_obstacle
from chronosdb.node.processes.process import WorkerFailed, WorkerProcess, WorkerRemoved
from chronosdb.node.runtime.clocks.backoff import Backoff
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.network.addresses import split_address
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
        self._life = env.life
        self._identity = identity
        self._connect = connect
        self._link = link
        self._membership = Membership(config, identity, self._connect_to_first)
        self._has_moved = identity.peers != first_peer_address(config)
        self._first_started = trio.Event()
        self.first = self._process(FIRST_WORKER, identity.first_name)
        self.findings = Findings(identity.machine, self.first.report)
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
        places = [
            _WorkerPlace(number, is_needed=self._is_needed(number)) for number in sorted(numbers)
        ]
        async with trio.open_nursery() as nursery:
            for place in places:
                nursery.start_soon(self._keep, place)
            await nursery.start(self.first.run)
            self._first_started.set()
            for place in places:
                await place.settled.wait()
            is_complete = all(place.started.is_set() for place in self._wanted(places))
            if self._identity.machine or not is_complete:  # It may have to wait for long.
                nursery.start_soon(self._finish_changes, places)
            else:
                await self._finish_changes(places)
            task_status.started()

    def _is_needed(self, number: int) -> bool:
        """Tell whether the machine fails without a worker, because partitions were spread over it."""
        if number > self._identity.workers:
            return False
        return not self._identity.machine or self._stored_name(number) is not None

    def _wanted(self, places: list[_WorkerPlace]) -> list[_WorkerPlace]:
        return [place for place in places if place.number <= self._config.workers]

    def _surplus(self) -> list[int]:
        numbers = directories.further_workers(self._disk, self._config.data_dir)
        return [number for number in numbers if number > self._config.workers]

    async def _finish_changes(self, places: list[_WorkerPlace]) -> None:
        """Move partitions to the added workers, and then record their number and address."""
        wanted = self._wanted(places)
        for place in wanted:
            await place.started.wait()
        added = [place.name for place in wanted if place.number > self._identity.workers]
        if added:
            await self._membership.wait_until_may_grow()
            await self._membership.spread(added)
        if added or self._has_moved:
            self._record(workers=self._config.workers, peers=first_peer_address(self._config))

    async def _keep(self, place: _WorkerPlace) -> None:
        """Run a worker after the first. Replace it if it is removed, or retire it if surplus."""
        is_surplus = place.number > self._config.workers
        if not self._identity.machine:
            await (self._retire_standalone(place) if is_surplus else self._run_worker(place))
            return
        if is_surplus and self._stored_name(place.number) is None:
            await self._retire_unstarted(place)
            return
        while True:
            try:
                await self._run_worker(place)
            except* WorkerRemoved:
                logger.debug("the cluster has refused worker %s", place.name)
            await self._membership.wait_until_removed(place.name, place.settled.set)
            self._forget(place)
            place.is_needed = False
            await self._persist(place, partial(self._discard, place))
            logger.info("worker %s has left the cluster", place.name)
            if is_surplus:
                place.settled.set()
                return
            place.is_successor = True

    async def _retire_unstarted(self, place: _WorkerPlace) -> None:
        """Remove a surplus worker that has no files, if it was admitted at all."""
        place.settled.set()
        if (name := await self._membership.name_of(place.number)) is not None:
            await self._membership.remove(name)
            await self._persist(place, partial(self._discard, place))

    async def _discard(self, place: _WorkerPlace) -> None:
        await trio.lowlevel.checkpoint()
        directories.discard(self._disk, self._directory(place.number))

    def _forget(self, place: _WorkerPlace) -> None:
        self._processes[:] = [one for one in self._processes if one.name != place.name]
        self.findings.clear(place.number)

    async def _retire_standalone(self, place: _WorkerPlace) -> None:
        """Drain a surplus worker. It stays a member, because a later start may need its name."""
        if directories.holds_partitions(self._disk, self._directory(place.number)):
            await self._run_worker(place)
            self._forget(place)
        else:
            place.settled.set()
            await self._membership.drain(worker_name(place.number))

    async def _run_worker(self, place: _WorkerPlace) -> None:
        """Admit a worker if it is new, and run it. Return only when a surplus one has retired."""
        stored = self._stored_name(place.number)
        if stored:
            place.name = stored
        else:
            await self._persist(place, partial(self._admit, place))
        async with trio.open_nursery() as tasks:
            if stored and self._has_moved:
                tasks.start_soon(self._membership.update_address, place.number, place.name)
            tasks.start_soon(self._persist, place, partial(self._start, place, tasks))
            if place.number > self._config.workers:
                await place.settled.wait()  # If it cannot start, other replicas may stand in.
                await self._retire(place)
                tasks.cancel_scope.cancel()

    async def _persist(self, place: _WorkerPlace, step: Callable[[], Awaitable[None]]) -> None:
        """Repeat a step until it succeeds. Its failure ends the machine only if `place` is needed."""
        backoff = Backoff(_RETRY_MIN_S, _RETRY_MAX_S)
        while True:
            try:
                await step()
            except (WorkerFailed, ConfigError, OSError) as error:
                if place.is_needed or isinstance(error, WorkerRemoved):
                    raise
                is_surplus = place.number > self._config.workers
                if self.findings.failed(place.number, str(error), is_surplus=is_surplus):
                    logger.warning("worker %d cannot start yet: %s", place.number, error)
                place.has_failed = True
                place.settled.set()
                await trio.sleep(backoff.next_s())
            else:
                self.findings.clear(place.number)
                return

    async def _start(self, place: _WorkerPlace, tasks: trio.Nursery) -> None:
        """Start a worker. One that has failed to start counts for `/ready` only once it serves."""
        if not place.is_needed:
            await self._check(place)
        process = self._process(place.number, place.name)
        if not place.has_failed:
            self._processes.append(process)
        try:
            await tasks.start(process.run)
        except Exception as error:
            if process in self._processes and not isinstance(error, WorkerRemoved):
                self._processes.remove(process)
            raise
        if process not in self._processes:
            self._processes.append(process)
        place.started.set()
        place.settled.set()
        if place.is_successor:
            tasks.start_soon(self._membership.spread, [])

    async def _check(self, place: _WorkerPlace) -> None:
        """Raise WorkerFailed if a worker's ports or directory would keep it from starting."""
        directory = self._directory(place.number)
        if obstacle := await self._port_obstacle(place) or directory_obstacle(
            self._disk, directory
        ):
            raise WorkerFailed(f"it {obstacle}")

    async def _port_obstacle(self, place: _WorkerPlace) -> str:
        config = config_of(self._config, self._identity, place.number, worker_name(place.number))
        return await port_obstacle(self._network, config)

    async def _admit(self, place: _WorkerPlace) -> None:
        async def show(awaited: str) -> None:
            self.findings.waits(place.number, awaited, await self._port_obstacle(place))
            place.settled.set()

        await self._membership.wait_until_may_grow(show)
        if not place.is_needed:
            await self._check(place)
        if not has_workers_identity(self._disk, self._config.data_dir):
            # A machine that joins gets its replicas from the operator's rebalance, as a node does.
            self._record(workers=self._config.workers if self._is_joining() else FIRST_WORKER)
        # Before the admission, so that a start with fewer workers finds the worker to retire.
        self._disk.mkdir(self._directory(place.number))
        place.name = await self._membership.admit(place.number)

    def _is_joining(self) -> bool:
        directory = self._directory(FIRST_WORKER)
        record = read_bootstrap_record(self._disk, bootstrap_record_path(DataDir(directory)))
        joins = record is not None and record.joins and not record.replaces
        return joins and not directories.holds_partitions(self._disk, directory)

    async def _retire(self, place: _WorkerPlace) -> None:
        logger.info("worker %s is surplus; it stops when its partitions have moved", place.name)
        await self._membership.drain(place.name)
        directory = self._directory(place.number)
        with trio.move_on_after(_DELETION_S):
            while directories.holds_partitions(self._disk, directory):  # noqa: ASYNC110
                await trio.sleep(_POLL_S)
        if self._identity.machine:
            await self._membership.remove(place.name)

    def _process(self, number: int, name: str) -> WorkerProcess:
        def command(before: str | None) -> list[str]:
            listen = None if before is None else Address(*split_address(before))
            return arguments(config_of(self._config, self._identity, number, name, listen=listen))

        timeout_s = self._config.shutdown_timeout_ms / 1000
        is_reachable = self._life.reachability.has_begun
        process = WorkerProcess(name, command, timeout_s, self._link, is_reachable)
        process.on_majority = self._note_majority
        process.on_exit = partial(self._report_exit, name)
        return process

    def _note_majority(self) -> None:
        self._life.note_majority(is_lacking=all(one.lacks_majority for one in self._processes))

    def _report_exit(self, name: str) -> None:
        for process in self._processes:
            process.note_exit(name)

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


class _WorkerPlace:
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
