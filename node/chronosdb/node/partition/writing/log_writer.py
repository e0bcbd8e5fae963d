"""The log writer: makes a leader's or a follower's new records durable, by one of two ways.

Usually it *stages* them, and the node's commit journal makes them durable together with those of
other partitions. If that is not possible, the caller's task has it write them *directly* to the log.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import trio

from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.counters import Bypass, DiskCounters
from chronosdb.node.partition.writing.disk_monitor import DiskMonitor, timed
from chronosdb.node.runtime.agenda import Work
from chronosdb.node.runtime.environment import Threads
from chronosdb.node.runtime.future import Future
from chronosdb.node.runtime.locks import LogLock
from chronosdb.node.runtime.signal import Signal
from chronosdb.wal import SEAL_KIND, DiskFull, Draft, Journal, Log, Record, TooLarge
from chronosdb.wal.journal import ENTRY_BYTES_MAX

Written: TypeAlias = Callable[[Sequence[Record]], None]

#: A journal that has turned records away opens or doubles its space for the next turn. This many
#: turns bring it from nothing to room for its largest entry.
_JOURNAL_TURNS: Final = 6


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

    def _journal_for(self, nbytes: int, *, seals: bool, has_lock: bool = False) -> Journal | None:
        """Return the journal if it takes these records. This is the only place that decides it."""
        if self._interval_ms is not None:
            self._bypass = Bypass.PERIODIC
        elif not isinstance(journal := self._loop.ask_for_journal(), Journal):
            self._bypass = journal
        elif nbytes > ENTRY_BYTES_MAX:
            self._bypass = Bypass.LARGE
        elif self._lock.is_held and not has_lock:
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

    async def write_copy(self, raw: bytes, committed_lsn: int, written: Written) -> None:
        """Append a leader's records durably; see `Log.copy`. The caller holds the lock.

        A direct write repeats each of the leader's syncs, so a follower that had missed many small
        write groups would catch up no faster than they were written. Those go through the journal.
        `written` gets the records as they become durable; a full disk may end that early.
        """
        log = self._log
        parts = []
        if self._interval_ms is None:
            parts = await self._threads.run(log.parts_to_stage, raw, ENTRY_BYTES_MAX)
        for part in parts or [raw]:
            end_lsn = log.end_lsn + len(part)
            if not (parts and await self._commit_part(part, committed_lsn, written)):
                written(await self._directly(partial(log.copy, part), False, None))
            if log.end_lsn < end_lsn:
                return

    async def _commit_part(self, raw: bytes, committed_lsn: int, written: Written) -> bool:
        """Commit records through the journal while holding the lock; return whether it took them."""
        if len(raw) > self._log.reserved_bytes:
            with suppress(DiskFull, TooLarge):  # A direct write can do with less.
                await self._threads.run(self._log.reserve, len(raw))
        for _ in range(_JOURNAL_TURNS):
            if await self._commit_in_turn(raw, committed_lsn, written):
                self._bypass = Bypass.CATCH_UP
                return True
            if self._bypass not in {Bypass.JOURNAL_OFF, Bypass.JOURNAL_FULL}:
                break
        return False

    async def _commit_in_turn(self, raw: bytes, committed_lsn: int, written: Written) -> bool:
        """Offer records to the journal in the writers' next turn, and wait for their commit."""
        is_staged = Future[bool]()
        is_durable = trio.Event()
        committing = LogLock()

        def stored(records: list[Record]) -> None:
            written(records)
            is_durable.set()

        def stage() -> None:
            journal = self._journal_for(len(raw), seals=False, has_lock=True)
            records = None if journal is None else journal.copy(self._log, raw, committed_lsn)
            if records is not None:
                self._loop.commit(self._log, self._lock, partial(stored, records), committing)
            elif journal is not None:
                self._bypass = Bypass.SEGMENT
            is_staged.set(records is not None)

        self._loop.writers.soon(stage)
        try:
            if not await is_staged.get():
                return False
            await is_durable.wait()
            return True
        finally:
            self._loop.writers.cancel(stage)
            # The log must stay locked during a commit, which ends with the loop at the latest.
            with trio.CancelScope(shield=True):
                async with committing:
                    pass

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
