"""The commit loop: commits for all of a node's partitions, as leader or follower.

In each turn, the partitions that have work decide their next records and *stage* them: they append
them to their logs and to the node's journal, both in memory. The journal then makes all staged
records durable with one write and one fsync. During that fsync, the other partitions stage the next
commit, which begins before the last one is applied. So neither the disk nor the CPU waits for the
other, and the cost of a commit is shared more widely as the load grows.

From time to time the journal is *trimmed*: the logs' own files are written and synced, after which
their entries in the journal are deleted.

Each log's `LogWriter` decides which records go through the journal.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, TypeAlias, final

import trio

from chronosdb.node.partition.writing.closing import Closing
from chronosdb.node.partition.writing.counters import Bypass, DiskCounters
from chronosdb.node.partition.writing.effect_room import EffectRoom
from chronosdb.node.partition.writing.journal_writer import IDLE, JournalWriter
from chronosdb.node.partition.writing.lateness import Lateness
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.scheduling.agenda import Agenda, Work
from chronosdb.wal import DiskFull, Journal, Log, Point
from chronosdb.wal.journal import JOURNAL_BYTES_MAX

#: A log's part in a commit: the lock that is held until the fsync ends, and the callback for then.
_Entry: TypeAlias = tuple[LogLock, Work]

#: The logs are synced and the journal is trimmed at this size, or this long after its first entry.
_TRIM_BYTES: Final = 16 * 1024 * 1024
_TRIM_S: Final = 30.0
_FULL_DISK_PAUSE_S: Final = 1.0
_LONG_TURN_MS: Final = 4


@final
class CommitLoop:
    """Runs the turns of a node's partitions, and owns its journal."""

    def __init__(self, env: Environment, counters: DiskCounters) -> None:
        self._threads = env.threads
        self._clock = env.clock
        self._wake = Signal()
        #: Work that may stage records.
        self.writers = Agenda(env.clock, self._wake)
        #: Work that never waits for the disk, such as deliveries and requests to followers.
        self.senders = Agenda(env.clock, self._wake)
        #: Work that no client waits for, and that many partitions have at the same moment.
        self.background = Agenda(env.clock, self._wake, is_background=True)
        #: Whether they were passed over in their last turn. That never happens twice in a row.
        self._has_background_waited = False
        self.closing = Closing()
        #: Records the firings and deliveries that waited too long for their turns and commits.
        self.lateness = Lateness()
        self.effect_room = EffectRoom()
        self._writer = JournalWriter(env, counters, self._wake)
        self._journal: Journal | None = None
        self._is_stopping = False
        #: Why the journal takes no entries in this turn; None if it does.
        self._closed: Bypass | None = Bypass.JOURNAL_OFF
        #: Whether a writer has asked for the journal since the last `_prepare`. An idle node thus
        #: does not prepare it.
        self._is_wanted = False
        self._reserve_after_s = -inf
        #: The logs of the next commit, and those of the commit under way.
        self._staged: list[_Entry] = []
        self._committing: list[_Entry] = []
        #: The logs with entries in the journal's last segment.
        self._unflushed: dict[Log, LogLock] = {}
        #: The logs with entries in its earlier segments. Each stays here until it is synced.
        self._flushing: dict[Log, LogLock] = {}
        self._has_entries = Signal()
        self._must_trim = Signal()
        #: Whether the journal is to be deleted, and so must take no entries.
        self._is_low_on_space = False
        self._trimming = trio.Lock()
        #: Set at the end of the next trim. A trim that is already running has taken its own event.
        self._trimmed = trio.Event()
        #: Blocking work on the journal, which `_run_jobs` does once all staged records are
        #: committed. Invariant: writers get no turn while a job is queued or running.
        self._jobs: deque[Callable[[], Awaitable[None]]] = deque()
        self._has_job = Signal()
        #: Whether `_run_jobs` is to allocate space for the journal. Turns go on during that.
        self._must_allocate = False
        #: The logs that will soon need more space.
        self._running_low: dict[Log, LogLock] = {}
        self._has_low_log = Signal()

    def use(self, journal: Journal) -> None:
        """Commit through `journal` from now on."""
        self._journal = journal

    def ask_for_journal(self) -> Journal | Bypass:
        """Return the journal, or the reason why it takes no entries in this turn.

        Asking also makes the loop open the journal, or allocate space in it, for the next turn.
        """
        self._is_wanted = True
        if self._is_low_on_space:
            return Bypass.LOW_ON_SPACE
        return self._closed or self._journal or Bypass.JOURNAL_OFF

    def commit(self, log: Log, lock: LogLock, stored: Work, instead: LogLock | None = None) -> None:
        """Include a log's staged records in the next commit, and call `stored` after its fsync.

        This takes the log's `lock`, and releases it when the records are durable. A task that
        already holds `lock` passes a second lock as `instead`. That one is then taken and released,
        so the task can wait for it.
        """
        held = instead or lock
        assert not held.is_held
        held.is_held = True
        self._staged.append((held, stored))
        if not self._unflushed:
            self._has_entries.set()
        self._unflushed[log] = lock
        if log.is_running_low():
            self._running_low[log] = lock
            self._has_low_log.set()

    def void(self, directory: str) -> None:
        """Keep a journal replay from restoring a log's discarded records; see `Journal.void`."""
        if self._journal is not None:
            self._journal.void(directory)

    def free_space(self) -> None:
        """Delete the journal soon, because the disk is nearly full."""
        if self._journal is not None and self._journal.nbytes:
            self._is_low_on_space = True
            self._has_entries.set()
            self._must_trim.set()

    async def wait_for_trim(self) -> None:
        """Start a trim, and wait until the journal's present entries are deleted."""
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
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run_jobs)
                nursery.start_soon(self._keep_trimmed)
                nursery.start_soon(self._keep_allocated)
                await self._clock.drive(self._turn, self._wake)
        finally:
            await self._writer.wait_for_thread()  # The thread may still be using the logs.
            for lock, _ in (*self._committing, *self._staged):
                lock.release()

    async def close(self) -> None:
        """Stop using the journal, sync its logs and delete it."""
        self._is_stopping = True
        self._closed = Bypass.JOURNAL_OFF
        async with self._trimming:
            await self._clear()

    def has_ready_work(self) -> bool:
        """Tell whether the next turn would stage records or send something."""
        return min(inf if self._jobs else self.writers.due_ms, self.senders.due_ms) == -inf

    def _turn(self) -> float:
        """Run one turn of each agenda that has work, and return the wall time of the next work.

        The senders go first. The writers then stage records, and a commit begins unless one is
        running. Background work goes last. The senders get further turns in between, so that no response
        or delivery waits for the next step.
        """
        writers = self.writers
        senders = self.senders
        now_ms = self._clock.now_ms()
        self._send(now_ms)
        if writers.due_ms <= now_ms and not self._jobs:
            writers.run_turn(now_ms)
            self._send(now_ms)  # Followers get the records before this node's own fsync begins.
            if self._staged and self._writer.phase is IDLE:
                self._begin_commit()
                if self._writer.has_ended:
                    self._send(now_ms)
        if self.background.due_ms <= now_ms:
            self._run_background(now_ms)
        return min(inf if self._jobs else writers.due_ms, senders.due_ms, self.background.due_ms)

    def _run_background(self, began_ms: int) -> None:
        """Give background work a turn. After a long commit, what has come due meanwhile goes first."""
        is_late = self._clock.now_ms() - began_ms > _LONG_TURN_MS
        self._has_background_waited = is_late and not self._has_background_waited
        if not self._has_background_waited:
            self.background.run_turn(began_ms)

    def _send(self, now_ms: int) -> None:
        """End any commit whose fsync has returned, run the senders, and prepare the journal."""
        while self._writer.has_ended:
            self._end_commit()
        if self.senders.due_ms <= now_ms:
            self.senders.run_turn(now_ms)
        if self._is_wanted and not self._jobs:
            self._prepare()

    def _begin_commit(self) -> None:
        assert self._journal is not None
        self._committing = self._staged
        self._staged = []
        self._writer.begin(self._journal)

    def _end_commit(self) -> None:
        """Release the logs of a durable commit, begin the next one, and then tell the writers."""
        assert self._journal is not None
        self._writer.end(self._journal)
        durable = self._committing
        self._committing = []
        for lock, _ in durable:
            lock.release()
        if self._staged:
            self._begin_commit()
        elif self._jobs:
            self._has_job.set()
        for _, stored in durable:
            stored()

    def _add_job(self, job: Callable[[], Awaitable[None]]) -> None:
        self._jobs.append(job)
        self._has_job.set()

    async def _run_jobs(self) -> None:
        """Do the journal's blocking work: allocations at any time, and jobs between commits."""
        while True:
            await self._has_job.wait()
            if self._must_allocate:
                assert self._journal is not None
                await self._threads.run(self._journal.allocate_ahead)
                self._must_allocate = False
            while self._jobs and self._writer.phase is IDLE:
                assert not self._staged
                await self._jobs[0]()
                self._jobs.popleft()
            self._wake.set()

    def _prepare(self) -> None:
        """Decide whether the journal takes the next turn's records, and allocate space for them.

        If the journal is almost out of space, the writers wait for the allocation. If it is only
        running low, the space is allocated in the background. A large journal also starts a trim.
        """
        journal = self._journal
        self._is_wanted = False
        if journal is None or self._is_low_on_space or self._is_stopping:
            return
        nbytes = journal.nbytes
        if nbytes >= _TRIM_BYTES and not self._trimming.locked():
            self._must_trim.set()
        self._closed = None if nbytes < JOURNAL_BYTES_MAX else Bypass.JOURNAL_FULL
        if self._closed is None and journal.is_low and trio.current_time() >= self._reserve_after_s:
            self._add_job(partial(self._reserve, journal))
        elif self._closed is None and journal.is_running_low and not self._must_allocate:
            self._must_allocate = True
            self._has_job.set()

    async def _reserve(self, journal: Journal) -> None:
        """Allocate space for the journal. If the disk is full, have the journal deleted instead."""
        try:
            await self._threads.run(journal.reserve)
        except DiskFull:
            self._reserve_after_s = trio.current_time() + _FULL_DISK_PAUSE_S
            self.free_space()

    async def _keep_allocated(self) -> None:
        """Give logs more space before a write group has to wait for it."""
        while True:
            await self._has_low_log.wait()
            while self._running_low:
                await self._allocate(*self._running_low.popitem())

    async def _allocate(self, log: Log, lock: LogLock) -> None:
        # Skip a log whose files are in use. It asks again with its next commit.
        if lock.files.value and log.is_running_low():
            async with lock.files:
                await self._threads.run(log.allocate_ahead)

    async def _keep_trimmed(self) -> None:
        """Trim the journal on request, or `_TRIM_S` after its first entry, until cancelled.

        If the disk is too full for a trim, delete the whole journal instead.
        """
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
        """Sync the logs and delete the whole journal. Writes bypass the journal meanwhile."""
        if (journal := self._journal) is not None:
            self._is_low_on_space = True
            await self._between_turns(self._begin_flush)
            await self._flush()
            await self._between_turns(partial(self._threads.run, journal.clear))
            self._is_low_on_space = False
            self._reserve_after_s = trio.current_time() + _FULL_DISK_PAUSE_S

    async def _trim(self) -> bool:
        """Start a new journal segment, sync the logs, and delete the earlier segments.

        Return False if the disk is too full for that.
        """
        journal = self._journal
        assert journal is not None

        async def seal() -> Point | None:
            with suppress(DiskFull):
                start = await self._threads.run(journal.seal)
                await self._begin_flush()
                return start
            return None

        async def forget(start: Point) -> None:
            journal.forget_before(start)

        if (start := await self._between_turns(seal)) is None:
            return False
        await self._flush()
        try:
            await self._threads.run(journal.drop_before, start)  # Commits go on meanwhile.
        except DiskFull:
            return False
        await self._between_turns(partial(forget, start))
        return True

    async def _begin_flush(self) -> None:
        """Choose the logs that the next `_flush` syncs: all with entries in the journal."""
        self._flushing |= self._unflushed
        self._unflushed = {}

    async def _flush(self) -> None:
        """Sync logs one at a time, while their commits go on."""
        for log, lock in list(self._flushing.items()):
            async with lock.files:
                await self._threads.run(log.write_back)
                log.free_written()
            del self._flushing[log]

    async def _between_turns[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` as a job, while no records are staged, and return its result.

        The caller must hold `_trimming`.
        """
        result = Future[T]()

        async def job() -> None:
            result.set(await work())

        self._add_job(job)
        return await result.get()
