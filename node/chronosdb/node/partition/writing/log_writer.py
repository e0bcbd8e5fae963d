"""The log writer: makes a leader's or a follower's new records durable, in one of two ways.

Usually it *stages* them, and the node's commit journal makes them durable together with the records
of other partitions. If the journal cannot take them, the caller awaits a *direct* write, which
appends them to the log's own files and syncs those.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import trio

from chronosdb.node.partition.writing.commit_loop import CommitLoop
from chronosdb.node.partition.writing.counters import Bypass, DiskCounters
from chronosdb.node.partition.writing.disk_monitor import DiskMonitor, timed
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.node.runtime.concurrency.locks import LogLock
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Threads
from chronosdb.node.runtime.scheduling.agenda import Work
from chronosdb.wal import SEAL_KIND, DiskFull, Draft, Journal, Log, Record, TooLarge
from chronosdb.wal.journal import ENTRY_BYTES_MAX

Written: TypeAlias = Callable[[Sequence[Record]], None]

#: How many turns `_commit_part` offers its records to the journal. After each refusal the journal
#: opens or doubles its space, and this many turns take it from nothing to room for its largest
#: entry.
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
        """With `sync_interval_ms`, the log is synced periodically instead of at each write."""
        self._threads = threads
        self._loop = loop
        self._log = log
        #: Held for every change to the log.
        self._lock = lock
        self._interval_ms = sync_interval_ms
        self._counters = counters
        self.disk = DiskMonitor(f"partition {name}", counters)
        #: Why the journal last refused records. The next direct write is counted under this reason.
        self._bypass = Bypass.CATCH_UP
        self._unsynced = Signal()

    def stage(
        self, drafts: Sequence[Draft], nbytes: int, committed_lsn: int, stored: Work
    ) -> list[Record] | None:
        """Stage new records in the journal and return them. Call `stored` once they are durable.

        Call this only in a turn of the commit loop's writers. If the journal cannot take the
        records, nothing changes and the result is None; the caller must then use `write`.
        """
        if (journal := self._journal_for(nbytes, seals=drafts[0].kind == SEAL_KIND)) is None:
            return None
        records = journal.append(self._log, drafts, committed_lsn)
        self._loop.commit(self._log, self._lock, stored)
        return records

    def stage_copy(self, raw: bytes, committed_lsn: int, stored: Work) -> list[Record] | None:
        """Like `stage`, for a follower's copy of records. After None, use `write_copy`.

        Raises:
            BadCopy: the bytes are not records that continue this log.
        """
        if (journal := self._journal_for(len(raw), seals=False)) is None:
            return None
        records = journal.copy(self._log, raw, committed_lsn)
        if records is None:
            self._bypass = Bypass.SEGMENT
        else:
            self._loop.commit(self._log, self._lock, stored)
        return records

    def _journal_for(self, nbytes: int, *, seals: bool, has_lock: bool = False) -> Journal | None:
        """Return the journal if it can take `nbytes` of records now. Otherwise note why not.

        This is the only place that chooses between the journal and a direct write. `seals` says
        that the records end a segment, and `has_lock` that the caller itself holds the log's lock.
        """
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
            journal.note_shortage(nbytes)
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
        """Append records directly to the log, sync it, and return them.

        `emergency` lets the records use the disk's reserve. `must_sync` forces a sync even if the
        log is otherwise synced periodically. `before_sync` is called between the write and the
        sync.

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

        A direct write must repeat each of the leader's syncs, so a follower that had missed many
        small write groups would catch up no faster than they were written. Such records are
        therefore split into parts that go through the journal. `written` is called with the records
        as they become durable. If the disk fills up, this may return before all are written.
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
        """Commit records through the journal, and return whether it took them.

        The caller holds the log's lock. A journal that is closed or full gets a few turns to make
        room.
        """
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
        """Offer records to the journal in the writers' next turn, and wait until they are durable.

        Return False if the journal did not take them.
        """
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
            # Even if cancelled, wait for a commit that has begun, because the caller must keep the
            # log locked during it. The commit loop releases `committing` at the latest when it
            # ends.
            with trio.CancelScope(shield=True):
                async with committing:
                    pass

    async def run(self) -> None:
        """Make the periodic syncs, each one interval after an unsynced write, until cancelled."""
        if self._interval_ms is None:
            return
        self._unsynced.set()  # The log's previous writer may have left unsynced records.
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
        """Run `append` in a thread, and sync the log unless a periodic sync will do."""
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
