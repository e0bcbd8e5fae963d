"""The log writer: makes a leader's or a follower's new records durable, by one of two ways.

Usually it *stages* them, and the node's commit journal makes them durable together with those of
other partitions. If that is not possible, the caller's task has it write them *directly* to the log.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import trio

from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.counters import Bypass, DiskCounters
from chronosdb.node.partition.writing.disk_monitor import DiskMonitor, timed
from chronosdb.node.runtime.agenda import Work
from chronosdb.node.runtime.environment import Threads
from chronosdb.node.runtime.locks import LogLock
from chronosdb.node.runtime.signal import Signal
from chronosdb.wal import SEAL_KIND, Draft, Journal, Log, Record
from chronosdb.wal.journal import ENTRY_BYTES_MAX


class LogWriter:
    """Chooses between the journal and the log, and owns the periodic sync of one log."""

    def __init__(
        self,
        threads: Threads,
        loop: CommitLoop,
        log: Log,
        lock: LogLock,
        *,
        sync_interval_ms: int | None,
        counters: DiskCounters,
        name: str,
    ) -> None:
        """With a `sync_interval_ms`, writes do not wait for their sync unless they ask to."""
        self._threads = threads
        self._loop = loop
        self._log = log
        #: Held for every change to the log.
        self._lock = lock
        self._interval_ms = sync_interval_ms
        self._counters = counters
        self.disk = DiskMonitor(f"partition {name}", counters)
        #: Why the next direct write is one.
        self._bypass = Bypass.CATCH_UP
        self._unsynced = Signal()

    def stage(
        self, drafts: Sequence[Draft], nbytes: int, committed_lsn: int, stored: Work
    ) -> list[Record] | None:
        """Stage new records, and call `stored` once they are durable. Only in a writers' turn.

        Return None, with nothing changed, if they need `write`.
        """
        if (journal := self._journal_for(nbytes, seals=drafts[0].kind == SEAL_KIND)) is None:
            return None
        records = journal.append(self._log, drafts, committed_lsn)
        self._loop.commit(self._log, self._lock, stored)
        return records

    def stage_copy(self, raw: bytes, committed_lsn: int, stored: Work) -> list[Record] | None:
        """Stage a leader's records as `stage` does; None means `write_copy`. Raises BadCopy."""
        if (journal := self._journal_for(len(raw), seals=False)) is None:
            return None
        records = journal.copy(self._log, raw, committed_lsn)
        if records is None:
            self._bypass = Bypass.SEGMENT
        else:
            self._loop.commit(self._log, self._lock, stored)
        return records

    def _journal_for(self, nbytes: int, *, seals: bool) -> Journal | None:
        """Return the journal if it takes these records. This is the only place that decides it."""
        if self._interval_ms is not None:
            self._bypass = Bypass.PERIODIC
        elif not isinstance(journal := self._loop.ask_for_journal(), Journal):
            self._bypass = journal
        elif nbytes > ENTRY_BYTES_MAX:
            self._bypass = Bypass.LARGE
        elif self._lock.is_held:
            self._bypass = Bypass.LOG_BUSY
        elif seals or not self._log.can_stage(nbytes):
            self._bypass = Bypass.SEGMENT
        elif not journal.has_room(nbytes):
            self._bypass = Bypass.JOURNAL_FULL
        else:
            return journal
        return None

    async def write(
        self,
        drafts: Sequence[Draft],
        nbytes: int,
        *,
        emergency: bool,
        must_sync: bool,
        before_sync: Callable[[list[Record]], None] | None,
    ) -> list[Record]:
        """Append records to the log and sync it. `emergency` lets them use the disk's reserve.

        Raises:
            DiskFull, TooLarge: nothing was written.
            LogFailed: the disk failed.
        """
        log = self._log

        def append() -> list[Record]:
            if nbytes > log.reserved_bytes:
                log.reserve(nbytes, emergency=emergency)
            return log.append(drafts)

        async with self._lock:
            return await self._directly(append, must_sync, before_sync)

    async def write_copy(self, raw: bytes) -> list[Record]:
        """Append a leader's records and sync the log; see `Log.copy`. The caller holds the lock."""
        return await self._directly(partial(self._log.copy, raw), False, None)

    async def run(self) -> None:
        """Sync the log one interval after each first unsynced write, until cancelled."""
        if self._interval_ms is None:
            return
        self._unsynced.set()  # The log's previous writer may have left some.
        while True:
            await self._unsynced.wait()
            await trio.sleep(self._interval_ms / 1000)
            async with self._lock:
                if self._log.flushed_lsn < self._log.end_lsn:
                    self.disk.synced(await self._threads.run(timed(self._log.sync)))

    async def _directly(
        self,
        append: Callable[[], list[Record]],
        must_sync: bool,
        before_sync: Callable[[list[Record]], None] | None,
    ) -> list[Record]:
        sync = timed(self._log.sync) if must_sync or self._interval_ms is None else None
        # Without a callback, one hand-over to the thread serves both steps.
        records, took_s = await self._threads.run(_write, append, None if before_sync else sync)
        if before_sync is not None:
            before_sync(records)
            if sync is not None:
                took_s = await self._threads.run(sync)
        if sync is None:
            self._unsynced.set()
        else:
            self.disk.synced(took_s)
        if records:
            self._counters.direct_writes[self._bypass] += 1
        self._bypass = Bypass.CATCH_UP
        return records


def _write(
    append: Callable[[], list[Record]], sync: Callable[[], float] | None
) -> tuple[list[Record], float]:
    return append(), 0.0 if sync is None else sync()
