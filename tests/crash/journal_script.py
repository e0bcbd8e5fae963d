"""Run random operations on several logs that share a journal, and check crash states.

Each log has the model of `log_script`. A crash must never look like a damaged journal.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final, final

from chronosdb.node.integrity.journal import JournalKeeper, inspect_journal
from chronosdb.node.integrity.quarantine import move_aside
from chronosdb.node.integrity.standalone import JournalDamaged
from chronosdb.node.integrity.watermarks import Watermarks
from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import DataDir, Draft, Log, LogMissing, Point, Record, with_journal
from chronosdb.wal.codec import encode_group
from chronosdb.wal.journal import ENTRY
from chronosdb.wal.record import HEADER_BYTES
from tests.crash.log_script import LOG_ID, OPTIONS, Expected
from tests.crash.watch import Tally, Watch
from tests.support.data_loss import remove

DATA: Final = DataDir("/d")
DIRECTORIES: Final = tuple(DATA.partition(f"1-{n}") for n in range(3))
STEPS: Final = 24
#: One in N states is checked, because several files with unsynced writes multiply their number.
_SAMPLED: Final = 8
#: One in N checked states is also read without a replay, or crashed again during the replay.
_VIEWED: Final = 4
_WATCHED: Final = 50


def _replay(disk: MemoryDisk) -> JournalKeeper:
    """Replay as a cluster node does, whose logs may be replaced."""

    def refuse(_logs: object, why: str) -> None:
        raise JournalDamaged(why)

    keeper = JournalKeeper(disk, DATA, Watermarks(disk, DATA.watermarks))
    keeper.replay(refuse)
    return keeper


def _open(disk: MemoryDisk, directory: str) -> Log:
    return Log.open(disk, directory, OPTIONS, log_id=LOG_ID)


@final
class JournalScript:
    """A random sequence of commits, discards and trims, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.tally = Tally()
        self._rng = Random(seed)
        #: A separate generator, so that checking states does not affect the workload.
        self._check_rng = Random(f"{seed} checks")
        self._disk = MemoryDisk()
        self._disk.mkdir(DATA.partitions)
        self._logs: dict[str, Log] = {}
        self._expected = {directory: Expected() for directory in DIRECTORIES}
        #: The expected state of a log once the discard in progress completes.
        self._coming: dict[str, Expected] = {}
        self._start()

    def run(self) -> Tally:
        """Run the workload and check crash states."""
        with Watch(self._disk, self._check_rng, self.tally, self._check, None, one_in=_SAMPLED):
            for _ in range(STEPS):
                self._rng.choices(_ACTIONS, _WEIGHTS)[0](self)
        return self.tally

    # Workload actions.

    def commit(self) -> None:
        """Give some logs a write group each, as leader or follower, in one commit."""
        self._commit(self._rng.sample(list(self._logs.values()), self._rng.randint(1, 3)))

    def _commit(self, chosen: list[Log]) -> None:
        groups = {log: [self._drafts() for _ in range(self._rng.choice((1, 2)))] for log in chosen}
        sizes = {log: sum(d.nbytes for group in groups[log] for d in group) for log in chosen}
        for log in chosen:
            if not log.can_stage(sizes[log]):
                log.reserve(sizes[log])
        if self._journal.is_low:
            self._journal.reserve()
        for log in chosen:
            assert log.can_stage(sizes[log])
            assert self._journal.has_room(sizes[log])
            self._expected[log.directory].written += self._stage(log, groups[log])
            if len(chosen) == 3:  # The other two are staged while the first is committed.
                self._journal.cut()
        if self._rng.random() < 0.3:  # Background work meets records that are not durable yet.
            log = chosen[0]
            self._rng.choice((log.write_back, log.allocate_ahead, self._journal.allocate_ahead))()
            log.free_written()
        while any(log.synced_lsn < log.end_lsn for log in chosen):
            self._journal.commit()

    def _stage(self, log: Log, groups: list[list[Draft]]) -> list[Record]:
        if len(groups) == 1:
            return self._journal.append(log, groups[0], 0)
        log.last_epoch()
        raw = b""
        point = log.point(log.end_lsn)
        for group in groups:
            buffers, _, point = encode_group(group, point, point.lsn)
            raw += b"".join(buffers)
        records = self._journal.copy(log, raw, 0)
        assert records is not None
        return records

    def write_directly(self) -> None:
        """Bypass the journal, as a large write group does."""
        log = self._any()
        self._expected[log.directory].written += log.append(self._drafts(500))
        log.sync()

    def meet_the_journal(self) -> None:
        """Commit records whose LSNs are those at which the journal is about to copy them."""
        log = self._any()
        self._journal.reserve()
        copy_lsn = self._journal._staged_lsn + HEADER_BYTES + ENTRY.size + len(log.name)
        while (gap := copy_lsn - log.end_lsn - HEADER_BYTES) >= 0:
            filler = bytes(gap if gap <= OPTIONS.max_record_bytes else 1000)
            self._expected[log.directory].written += log.append([Draft(1, 0, [filler])])
            log.sync()
        if log.end_lsn == copy_lsn:
            self._commit([log])

    def truncate(self) -> None:
        log = self._any()
        expected = self._expected[log.directory]
        starts = [record.lsn for record in expected.written if record.lsn >= log.start_lsn]
        lsn = self._rng.choice(starts[-3:] or [log.end_lsn])
        self._discard(log.directory, expected.cut(lsn), partial(log.truncate, lsn))

    def reset(self) -> None:
        """Empty a log, usually so that its new segment has the name of the old one."""
        log = self._any()
        lsn = self._rng.choice((log.last_base_lsn, log.last_base_lsn, log.end_lsn))
        start = Point(lsn, 7, 7, lsn)
        self._discard(log.directory, Expected([], lsn, (lsn,), start), partial(log.reset, start))

    def recreate(self) -> None:
        """Replace a log with a new one, as after a quarantine or a reassignment."""
        log = self._any()

        def replace() -> None:
            log.close()
            remove(self._disk, move_aside(self._disk, log.directory, 0))
            self._journal.void(log.directory)
            self._adopt(_open(self._disk, log.directory))

        self._discard(log.directory, Expected(), replace)

    def drop(self) -> None:
        """Drop a log's sealed segments."""
        log = self._any()
        expected = self._expected[log.directory]
        expected.starts = (log.start_lsn, log.last_base_lsn)
        log.drop_before(log.last_base_lsn)
        expected.starts = (log.start_lsn,)

    def trim(self) -> None:
        """Trim the journal while commits go on."""
        self.commit()
        start = self._journal.seal()
        for log in self._logs.values():
            log.write_back()
            if self._rng.random() < 0.3:
                self.commit()
            log.free_written()
        self._journal.drop_before(start)
        self._journal.forget_before(start)

    def clear(self) -> None:
        for log in self._logs.values():
            log.write_back()
        self._journal.clear()

    def crash(self) -> None:
        """Kill the process or cut the power, and start again."""
        self._note_synced()
        if self._rng.random() < 0.5:
            self._disk.abandon()
        else:
            self._disk.crash(self._rng)
        self._start()

    def _start(self) -> None:
        self._logs = {}
        self._journal = _replay(self._disk).create(OPTIONS)
        for directory, expected in self._expected.items():
            log = _open(self._disk, directory)
            expected.check(log, list(log.scan()))
            self._adopt(log)

    def _adopt(self, log: Log) -> None:
        log.on_discard = partial(self._journal.void, log.directory)
        self._logs[log.directory] = log

    def _discard(self, directory: str, coming: Expected, discard: Callable[[], None]) -> None:
        self._note_synced()
        self._coming[directory] = coming
        discard()
        self._expected[directory] = self._coming.pop(directory)

    def _any(self) -> Log:
        return self._logs[self._rng.choice(DIRECTORIES)]

    def _drafts(self, most: int = 300) -> list[Draft]:
        rng = self._rng
        sizes = [rng.choice((5, 60, most)) for _ in range(rng.choice((1, 1, 2)))]
        return [Draft(1, rng.randrange(1000), [rng.randbytes(n)], offsets=1) for n in sizes]

    # Checks.

    def _note_synced(self) -> None:
        for directory, log in self._logs.items():
            expected = self._expected[directory]
            expected.synced_lsn = max(expected.synced_lsn, log.synced_lsn)

    def _check(self, disk: MemoryDisk) -> None:
        """Replay the journal after a power cut, and check the logs."""
        self._note_synced()
        if self._check_rng.randrange(_VIEWED) == 0:
            self._check_view(disk)
        if self._check_rng.randrange(_WATCHED) == 0:
            with Watch(
                disk, self._check_rng, self.tally, self._check_replayed, None, one_in=_SAMPLED
            ):
                _replay(disk)
        self._check_replayed(disk)

    def _check_replayed(self, disk: MemoryDisk) -> None:
        _replay(disk)
        assert not disk.exists(DATA.journal)
        disk.crash()  # Only the logs are left, so the replay must have synced them.
        for directory in DIRECTORIES:
            self._holds(_open(disk, directory))

    def _check_view(self, disk: MemoryDisk) -> None:
        """Check the logs as tools see them before a replay."""
        view = with_journal(disk, inspect_journal)
        for directory in DIRECTORIES:
            try:
                log = Log.open(view, directory, OPTIONS, log_id=LOG_ID, writable=False)
            except LogMissing, FileNotFoundError:
                assert directory in self._coming, f"{directory} is missing"
            else:
                assert not log.recovery.corruption, log.recovery
                self._holds(log)

    def _holds(self, log: Log) -> None:
        """Require the state before or after the operation in progress."""
        found = list(log.scan())
        try:
            self._expected[log.directory].check(log, found)
        except AssertionError:
            if log.directory not in self._coming:
                raise
            self._coming[log.directory].check(log, found)


_ACTIONS: Final = (
    JournalScript.commit,
    JournalScript.write_directly,
    JournalScript.meet_the_journal,
    JournalScript.truncate,
    JournalScript.reset,
    JournalScript.recreate,
    JournalScript.drop,
    JournalScript.trim,
    JournalScript.clear,
    JournalScript.crash,
)
_WEIGHTS: Final = (12, 2, 1, 3, 1, 1, 1, 2, 1, 2)
