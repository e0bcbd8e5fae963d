"""The commit loop: the one task that commits for all of a node's partitions, as leader or follower.

In each turn, the partitions that have work decide their next records and stage them. The journal
then makes all of those durable with one write and one fsync. Requests that arrive meanwhile form
the next turn, so the cost of a commit is shared more widely as the load grows.

Each log's `LogWriter` decides which records go this way.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, TypeVar, final

import trio

from chronosdb.node.partition.writing.counters import Bypass, DiskCounters
from chronosdb.node.partition.writing.disk_monitor import DiskMonitor
from chronosdb.node.partition.writing.lateness import Lateness
from chronosdb.node.runtime.agenda import Agenda, Work
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.future import Future
from chronosdb.node.runtime.signal import Signal
from chronosdb.wal import DiskFull, Draft, Journal, Log, Point, Record
from chronosdb.wal.journal import JOURNAL_BYTES_MAX

T = TypeVar("T")

#: The logs are synced and the journal is trimmed at this size, or this long after its first entry.
_TRIM_BYTES: Final = 16 * 1024 * 1024
_TRIM_S: Final = 30.0
_FULL_DISK_PAUSE_S: Final = 1.0


@final
class CommitLoop:
    """Runs the turns of a node's partitions, and owns its journal."""

    def __init__(self, env: Environment, counters: DiskCounters) -> None:
        self._threads = env.threads
        #: Work that may stage records. It runs when the previous turn's records are durable.
        self.writers = Agenda(env.clock)
        #: Work that never waits for the disk, such as deliveries and requests to followers.
        self.senders = Agenda(env.clock)
        #: Held for a checkpoint that nothing waits for, so that many never compete with the turns.
        self.checkpointing = trio.Lock()
        #: When firings or deliveries waited too long for their turns and commits.
        self.lateness = Lateness()
        self._disk = DiskMonitor("the journal", counters)
        self._journal: Journal | None = None
        self._is_allowed: Callable[[], bool] = lambda: False
        #: Why the journal takes no entries in this turn; None if it does.
        self._closed: Bypass | None = Bypass.JOURNAL_OFF
        #: Whether a write was turned away, which makes it worth preparing the journal.
        self._is_wanted = False
        self._reserve_after_s = -inf
        #: This turn's logs: the lock that is held for each, and the callback for its fsync.
        self._staged: list[tuple[trio.Lock, Work]] = []
        #: The logs with entries in the journal's last segment.
        self._unflushed: dict[Log, trio.Lock] = {}
        #: The logs with entries in its earlier segments. Each stays here until it is synced.
        self._flushing: dict[Log, trio.Lock] = {}
        self._has_entries = Signal()
        self._must_trim = Signal()
        #: Whether the journal is to be deleted, and so must take no entries.
        self._is_low_on_space = False
        self._trimming = trio.Lock()
        #: Set when the next trim to begin has ended.
        self._trimmed = trio.Event()
        #: Blocking work on the journal, for the end of the next turn.
        self._job: Callable[[], Awaitable[None]] | None = None

    def use(self, journal: Journal, is_allowed: Callable[[], bool]) -> None:
        """Commit through `journal` whenever `is_allowed` returns True."""
        self._journal, self._is_allowed = journal, is_allowed

    def ask_for_journal(self) -> Bypass | None:
        """Return why the journal takes no entries in this turn, and prepare it for the next."""
        self._is_wanted = True
        return Bypass.LOW_ON_SPACE if self._is_low_on_space else self._closed

    def has_room(self, nbytes: int) -> bool:
        """Tell whether the open journal has allocated space for `nbytes` more of records."""
        assert self._journal is not None
        return self._journal.has_room(nbytes)

    def append(
        self, log: Log, lock: trio.Lock, drafts: Sequence[Draft], committed_lsn: int, stored: Work
    ) -> list[Record]:
        """Stage records for a `LogWriter`. Hold `lock` until they are durable; call `stored`."""
        assert self._journal is not None
        records = self._journal.append(log, drafts, committed_lsn)
        self._hold(log, lock, stored)
        return records

    def copy(
        self, log: Log, lock: trio.Lock, raw: bytes, committed_lsn: int, stored: Work
    ) -> list[Record] | None:
        """Stage a leader's records as `append` does; see `Log.stage_copy`."""
        assert self._journal is not None
        records = self._journal.copy(log, raw, committed_lsn)
        if records is not None:
            self._hold(log, lock, stored)
        return records

    def void(self, directory: str) -> None:
        """Keep a replay from bringing back a log's discarded records; see `Journal.void`."""
        if self._journal is not None:
            self._journal.void(directory)

    def free_space(self) -> None:
        """Delete the journal soon, because the disk is nearly full."""
        if self._journal is not None and self._journal.nbytes:
            self._is_low_on_space = True
            self._has_entries.set()
            self._must_trim.set()

    async def wait_for_trim(self) -> None:
        """Have the journal's present entries deleted, and wait until they are."""
        if self._journal is not None and self._journal.nbytes:
            trimmed = self._trimmed
            self._has_entries.set()
            self._must_trim.set()
            await trimmed.wait()

    async def run(self) -> None:
        """Run turns until cancelled.

        Raises:
            LogFailed: the disk failed. The journal still holds what the logs may lack.
        """
        try:
            await self._run()
        finally:
            # trio would fail the waiters of these locks, which would obscure why the node stops.
            self._release()

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.senders.run)
            nursery.start_soon(self._keep_trimmed)
            while True:
                await self.writers.wait()
                # Followers get the records before this node's own fsync begins.
                self.senders.run_after(self.writers.run_turn)
                if self._staged:
                    run = self._threads.run_inline if self._disk.is_fast() else self._threads.run
                    await run(self._write, trio.lowlevel.current_clock().current_time)
                    self.senders.run_after(self._finish)
                if self._job is not None:
                    job, self._job = self._job, None
                    await job()
                if self._is_wanted:
                    await self._prepare()

    async def close(self) -> None:
        """Stop using the journal, sync its logs and delete it."""
        self._is_allowed, self._closed = lambda: False, Bypass.JOURNAL_OFF
        async with self._trimming:
            await self._clear()

    def _hold(self, log: Log, lock: trio.Lock, stored: Work) -> None:
        lock.acquire_nowait()
        self._staged.append((lock, stored))
        if not self._unflushed:
            self._has_entries.set()
        self._unflushed[log] = lock

    def _write(self, monotonic_s: Callable[[], float]) -> None:
        assert self._journal is not None
        self._disk.sync(self._journal.commit, monotonic_s)

    def _finish(self) -> None:
        self._disk.count()
        for stored in self._release():
            stored()

    def _release(self) -> list[Work]:
        """Release this turn's logs, and return their callbacks."""
        staged, self._staged = self._staged, []
        for lock, _ in staged:
            lock.release()
        return [stored for _, stored in staged]

    async def _prepare(self) -> None:
        """Decide whether the journal takes the next turn's records, and allocate space for them."""
        journal, self._is_wanted = self._journal, False
        if (
            journal is None
            or self._is_low_on_space
            or not (self._closed is None or self._is_allowed())
        ):
            return
        nbytes = journal.nbytes
        if nbytes >= _TRIM_BYTES and not self._trimming.locked():
            self._must_trim.set()
        self._closed = None if nbytes < JOURNAL_BYTES_MAX else Bypass.JOURNAL_FULL
        if self._closed is None and journal.is_low and trio.current_time() >= self._reserve_after_s:
            try:
                await self._threads.run(journal.reserve)
            except DiskFull:
                self._reserve_after_s = trio.current_time() + _FULL_DISK_PAUSE_S
                self.free_space()

    async def _keep_trimmed(self) -> None:
        while True:
            if not self._unflushed:
                await self._has_entries.wait()
            with trio.move_on_after(_TRIM_S):
                await self._must_trim.wait()
            async with self._trimming:
                trimmed, self._trimmed = self._trimmed, trio.Event()
                if self._is_low_on_space or (self._unflushed and not await self._trim()):
                    await self._clear()
                trimmed.set()

    async def _clear(self) -> None:
        """Sync the logs and delete the whole journal. Writes go to their logs meanwhile."""
        if (journal := self._journal) is not None:
            self._is_low_on_space = True
            await self._between_turns(self._begin_flush)
            await self._flush()
            await self._between_turns(partial(self._threads.run, journal.clear))
            self._is_low_on_space = False
            self._reserve_after_s = trio.current_time() + _FULL_DISK_PAUSE_S

    async def _trim(self) -> bool:
        """Sync the logs and delete their entries. Return False if the disk is too full for it."""
        journal = self._journal
        assert journal is not None

        async def seal() -> Point | None:
            with suppress(DiskFull):
                start = await self._threads.run(journal.seal)
                await self._begin_flush()
                return start
            return None

        async def drop(start: Point) -> bool:
            with suppress(DiskFull):
                await self._threads.run(journal.drop_before, start)
                return True
            return False

        if (start := await self._between_turns(seal)) is None:
            return False
        await self._flush()
        return await self._between_turns(partial(drop, start))

    async def _begin_flush(self) -> None:
        self._flushing |= self._unflushed
        self._unflushed = {}

    async def _flush(self) -> None:
        """Sync logs one at a time, so that only one partition at a time waits for its fsync."""
        for log, lock in list(self._flushing.items()):
            async with lock:
                await self._threads.run(log.flush)
            del self._flushing[log]

    async def _between_turns(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` in the loop's task, while nothing is staged. The caller holds `_trimming`."""
        result = Future[T]()

        async def job() -> None:
            result.set(await work())

        self._job = job
        self.writers.soon(lambda: None)
        return await result.get()
