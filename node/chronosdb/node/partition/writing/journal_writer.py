"""Writes and syncs the journal's commits, one at a time and without a task.

Normally a thread does both, because either call can hang. With `async_fsync`, the event loop writes
to the page cache itself and the kernel syncs the file, but only while recent commits show that the
disk is working.
"""

from enum import Enum, auto
from math import inf
from typing import Final, final

import trio

from chronosdb.node.partition.writing.counters import DiskCounters
from chronosdb.node.partition.writing.disk_monitor import DiskMonitor
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.disk.threads import COMMIT_BLOCK_MS
from chronosdb.node.runtime.environment import Environment
from chronosdb.wal import Journal

#: Even a write to the page cache blocks once the file system's own journal waits for a hung disk.
#: The event loop therefore writes only this soon after an fsync has returned.
_TRUST_S: Final = 0.25
#: If a write still blocks the event loop for `_STALL_S`, the thread makes all for `_DISTRUST_S`.
_STALL_S: Final = 0.1
_DISTRUST_S: Final = 60.0
#: The disk counts as slow once `_SLOW_COMMITS` commits in a row have each taken `_QUICK_S` or more.
_QUICK_S: Final = 0.001
_SLOW_COMMITS: Final = 8


class Phase(Enum):
    """A commit's phase. `begin` leaves IDLE, and `end` returns to it unless the disk failed."""

    IDLE = auto()
    #: A thread writes and syncs.
    IN_THREAD = auto()
    #: The event loop has written, and the kernel syncs.
    IN_KERNEL = auto()


# On hot paths, a global is cheaper to look up than an attribute of the enum.
IDLE, IN_THREAD, IN_KERNEL = Phase


@final
class JournalWriter:
    """Runs each commit in a thread or in the kernel, and sets `wake` when the commit has ended."""

    def __init__(self, env: Environment, counters: DiskCounters, wake: Signal) -> None:
        self._threads = env.threads
        self._clock = env.clock
        self._watch = env.disk_watch
        self._wake = wake
        self._disk = DiskMonitor("the journal", counters)
        self.phase = IDLE
        #: Whether the commit has finished and `end` must be called, and its error if it failed.
        self.has_ended = False
        self._error: BaseException | None = None
        #: When the last commit began, and how long it took.
        self._began_s = self._took_s = 0.0
        #: How many commits in a row were not quick.
        self._slow_commits = 0
        #: The event loop's CPU time when the last commit after a slow one began.
        self._cpu_s = 0.0
        self._distrusted_until_s = self._synced_s = -inf

    def begin(self, journal: Journal) -> None:
        """Begin to write and sync the staged entries. Call `end` once `has_ended` is True.

        On a fast disk, the commit has already ended when this returns.
        """
        assert self.phase is IDLE
        journal.cut()
        if self._threads.can_start_sync() and self._begin_in_kernel(journal):
            self.phase = IN_KERNEL
            return

        def _write() -> None:
            began_s = self._watch.now_s()
            journal.commit()
            self._took_s = self._watch.now_s() - began_s

        self._threads.start_commit(_write, self._ended, block=self._should_block())
        self.phase = IN_THREAD

    def end(self, journal: Journal) -> None:
        """Finish a commit that has ended, and record its duration. Raise LogFailed if it failed."""
        assert self.has_ended
        self._synced_s = self._clock.now_s()
        if self.phase is IN_KERNEL:
            self._watch.end_sync(self._synced_s)
            self._took_s = self._synced_s - self._began_s
            journal.end_commit(self._error)
        elif self._error is not None:
            raise self._error
        self.phase = IDLE
        self.has_ended = False
        self._disk.synced(self._took_s)
        self._slow_commits = 0 if self._took_s < _QUICK_S else self._slow_commits + 1

    async def wait_for_thread(self) -> None:
        """Wait until no thread is writing, even if cancelled. The turns must have ended."""
        with trio.CancelScope(shield=True):
            while self.phase is IN_THREAD and not self.has_ended:
                await self._wake.wait()

    def _should_block(self) -> bool:
        """Decide whether the event loop waits for the commit that a thread is about to make.

        A loop that goes on wakes for each request and timer, and competes with the thread for the
        GIL. That costs a fifth more CPU time, and saves time only if the disk is the bottleneck:
        if it is slow, and takes longer for a commit than the loop has worked since the last one.
        """
        if not self._slow_commits:
            return True
        cpu_s = self._threads.loop_cpu_s()
        worked_s = min(cpu_s - self._cpu_s, COMMIT_BLOCK_MS / 1000)
        self._cpu_s = cpu_s
        return self._slow_commits < _SLOW_COMMITS or self._took_s < worked_s

    def _begin_in_kernel(self, journal: Journal) -> bool:
        """Write the commit on the event loop, and have the kernel sync it.

        Return False if a thread must take over: the disk may be hanging, or the kernel has refused.
        """
        self._began_s = began_s = self._clock.now_s()
        if not self._distrusted_until_s <= began_s < self._synced_s + _TRUST_S:
            return False
        file = journal.begin_commit()
        if (written_s := self._clock.now_s()) - began_s > _STALL_S:
            self._distrusted_until_s = written_s + _DISTRUST_S
        if not self._threads.start_sync(file, self._ended):
            return False
        self._watch.begin_sync(began_s)
        return True

    def _ended(self, error: BaseException | None) -> None:
        self.has_ended = True
        self._error = error
        self._wake.set()
