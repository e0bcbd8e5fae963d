"""Run random operations on a log, and check recovery from every crash state.

The model holds the appended records, the synced LSN and the allowed start LSNs. During a truncation
or reset there are two models, and a crash may leave either.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Final, final

from chronosdb.testing.memory_disk import MemoryDisk
from chronosdb.wal import CorruptRecord, Draft, Log, LogCorrupt, LogOptions, Point, Record, verify
from chronosdb.wal.codec import encode_group
from tests.crash.watch import Tally, Watch
from tests.support.packing import pack

DIRECTORY: Final = "/log"
LOG_ID: Final = b"0123456789abcdef"
OPTIONS: Final = LogOptions(
    segment_bytes=2600,
    max_record_bytes=1100,
    index_interval_bytes=256,
    disk_reserve_bytes=0,
    allocate_min_bytes=200,
    allocate_max_bytes=800,
    scan_bytes=600,
    open_files_max=2,
)
STEPS: Final = 40
_ORIGIN: Final = Point(0, 0, 0, 0)
#: One in N recovered logs is also verified, appended to, or crashed again during recovery.
_VERIFIED: Final = 8
_LIVES_ON: Final = 24
_WATCHED: Final = 120


@dataclass(slots=True)
class Expected:
    """The expected contents of a log after a crash."""

    written: list[Record] = field(default_factory=list)
    """Every record that was ever appended and not lost in an earlier crash."""
    synced_lsn: int = 0
    starts: tuple[int, ...] = (0,)
    """The allowed start LSNs. There are two while old segments are being dropped."""
    origin: Point = _ORIGIN
    """The start of the log before any segment was dropped."""

    @property
    def end(self) -> Point:
        """The end of the log if no record is lost."""
        return self.written[-1].end if self.written else self.origin

    def cut(self, lsn: int) -> Expected:
        """Return the model after truncating at `lsn`, which also syncs the remaining records."""
        kept = [record for record in self.written if record.lsn < lsn]
        return Expected(kept, lsn, self.starts, self.origin)

    def check(self, log: Log, found: list[Record]) -> None:
        """Assert that the log has all synced records and no phantom ones (I1, I2, I6)."""
        self.check_bytes(log, found)
        assert log.end_lsn >= self.synced_lsn, (
            f"I1: the log ends at {log.end_lsn}, but was synced up to {self.synced_lsn}"
        )

    def check_bytes(self, log: Log, found: list[Record]) -> None:
        """Assert that the recovered records are a prefix of the written ones (I2, I14)."""
        assert log.start_lsn in self.starts, f"the log begins at {log.start_lsn}, not {self.starts}"
        stored = [record for record in self.written if record.lsn >= log.start_lsn]
        assert found == stored[: len(found)], "I2: the records differ from those appended"
        end = found[-1].next_lsn if found else log.start_lsn
        assert log.end_lsn == end, f"the log ends at {log.end_lsn}, its records at {end}"


def open_log(disk: MemoryDisk, *, writable: bool = True) -> Log:
    return Log.open(disk, DIRECTORY, OPTIONS, log_id=LOG_ID, writable=writable)


@final
class LogScript:
    """A random sequence of log operations, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.tally = Tally()
        self._rng = Random(seed)
        #: A separate generator, so that checking states does not affect the workload.
        self._check_rng = Random(f"{seed} checks")
        self._expected = Expected()
        #: The expected state once the current truncation or reset completes.
        self._coming: Expected | None = None
        self._disk = MemoryDisk()
        self._log: Log | None = None
        self._appended = 0

    def run(self) -> Tally:
        """Run the workload and check every crash state."""
        with Watch(self._disk, self._check_rng, self.tally, self._check, self._check_flipped):
            self._reopen()
            for _ in range(STEPS):
                action = self._rng.choices(_ACTIONS, _WEIGHTS)[0]
                action(self)
        return self.tally

    # Workload actions.

    def append(self) -> None:
        """Append a write group, with or without reserving space first."""
        log = self._opened()
        group = [self._draft() for _ in range(self._rng.choice((1, 1, 2, 4)))]
        while sum(draft.nbytes for draft in group) > OPTIONS.group_bytes_max:
            group.pop()
        if self._rng.random() < 0.7:
            log.reserve(sum(draft.nbytes for draft in group))
        self._expected.written += log.append(group)

    def sync(self) -> None:
        self._opened().sync()

    def reserve(self) -> None:
        """Reserve space for a large write group, which often starts a new segment."""
        self._opened().reserve(self._rng.randint(1, OPTIONS.group_bytes_max))

    def copy(self) -> None:
        """Append encoded write groups, as a follower does when replicating."""
        log = self._opened()
        point = log.point(log.end_lsn)
        raw = b""
        expected = list[Record]()
        for _ in range(self._rng.choice((1, 1, 3))):
            group = [self._draft() for _ in range(self._rng.choice((1, 2, 3)))]
            synced_lsn = self._rng.choice((point.lsn, point.lsn, log.start_lsn))
            buffers, records, point = encode_group(group, point, synced_lsn)
            raw += b"".join(buffers)
            expected += records
        # Any of these records may reach the disk before the call returns.
        self._expected.written += expected
        assert log.copy(raw) == expected

    def truncate(self) -> None:
        """Remove the newest records."""
        log = self._opened()
        ends = [record.lsn for record in self._expected.written if record.lsn >= log.start_lsn]
        lsn = self._rng.choice([*ends[-8:], *ends[-3:], *ends[:1], log.end_lsn])
        self._note_synced()
        self._coming = self._expected.cut(lsn)
        log.truncate(lsn)
        self._arrive()

    def reset(self) -> None:
        """Discard all records and restart the log at a lower, higher or equal LSN."""
        log = self._opened()
        lsn = self._rng.choice((0, log.start_lsn, log.end_lsn, self._rng.randrange(20_000)))
        start = Point(lsn, self._rng.randrange(99), self._rng.randrange(99), lsn)
        self._note_synced()
        self._coming = Expected([], lsn, (lsn,), start)
        log.reset(start)
        self._arrive()

    def _arrive(self) -> None:
        assert self._coming is not None
        self._expected, self._coming = self._coming, None

    def look_up(self) -> None:
        """Look up a random offset, which rebuilds a sealed segment's index if it is missing."""
        log = self._opened()
        if log.next_offset > log.segments()[0].start.offset:
            log.at_offset(self._rng.randrange(log.segments()[0].start.offset, log.next_offset))

    def lose_sidecar(self) -> None:
        """Delete the index file of a sealed segment."""
        sealed = self._opened().segments()[:-1]
        if sealed:
            path = f"{DIRECTORY}/{self._rng.choice(sealed).start.lsn:020d}.idx"
            if self._disk.exists(path):
                self._disk.unlink(path)

    def pack(self) -> None:
        """Pack a segment, which a later truncation may have to unpack."""
        log = self._opened()
        if bases := [segment.start.lsn for segment in log.segments() if segment.nbytes]:
            pack(log, self._rng.choice(bases))

    def drop(self) -> None:
        """Drop the oldest segments."""
        log = self._opened()
        ends = [segment.start.lsn for segment in log.segments()]
        target = self._rng.choice(ends)
        self._expected.starts = (log.start_lsn, target)
        log.drop_before(target)
        self._expected.starts = (target,)

    def close(self) -> None:
        """Close the log cleanly and reopen it."""
        self._opened().close()
        self._note_synced()
        self._reopen()

    def kill(self) -> None:
        """Kill the process and reopen the log with the page cache intact."""
        self._note_synced()
        self._disk.abandon()
        self._reopen()

    def cut_power(self) -> None:
        """Cut the power, keep a random part of the unsynced data, and reopen the log."""
        self._note_synced()
        self._disk.crash(self._rng if self._rng.random() < 0.8 else None)
        self._reopen()

    def _reopen(self) -> None:
        self._log = None
        log = open_log(self._disk)
        found = list(log.scan())
        self._expected.check(log, found)
        lost = [record for record in self._expected.written if record.lsn < log.start_lsn]
        self._expected.written = lost + found
        self._expected.starts = (log.start_lsn,)
        assert log.point(log.end_lsn) == self._expected.end
        self._log = log

    def _opened(self) -> Log:
        assert self._log is not None
        return self._log

    def _draft(self) -> Draft:
        self._appended += 1
        rng = self._rng
        return Draft(
            kind=rng.randint(1, 9),
            ts_ms=rng.randrange(100_000),
            body=[rng.randbytes(rng.choice((0, 5, 60, 60, 200, 500, 1100)))],
            offsets=rng.randrange(3),
            positions=rng.randrange(3),
            epoch=self._appended // 50,
        )

    # Checks.

    def _note_synced(self) -> None:
        self._expected.synced_lsn = max(self._expected.synced_lsn, self._opened().synced_lsn)

    def _check(self, disk: MemoryDisk) -> None:
        """Recover and check the log after a power cut."""
        if self._log is not None:
            self._note_synced()
        if self._check_rng.randrange(_VERIFIED) == 0 and disk.exists(DIRECTORY):
            self._verify(disk)
        if self._check_rng.randrange(_WATCHED) == 0:
            with Watch(disk, self._check_rng, self.tally, self._check_again, None):
                log = open_log(disk)
        else:
            log = open_log(disk)
        self._check_opened(disk, log)

    def _check_again(self, disk: MemoryDisk) -> None:
        """Check the log after a second power cut during recovery."""
        self._check_opened(disk, open_log(disk))

    def _holds(self, check: Callable[[Expected], None]) -> None:
        """Require `check` to pass on the state before or after the operation in progress."""
        try:
            check(self._expected)
        except AssertionError:
            if self._coming is None:
                raise
            check(self._coming)

    def _check_opened(self, disk: MemoryDisk, log: Log) -> None:
        found = list(log.scan())
        self._holds(lambda truth: truth.check(log, found))
        assert log.synced_lsn == log.end_lsn
        if self._check_rng.randrange(_LIVES_ON) == 0:
            # Records synced after recovery must survive the next power cut.
            found += log.append([Draft(1, 0, [b"more"], offsets=1, epoch=self._appended)])
            log.sync()
            disk.crash()
            assert list(open_log(disk).scan()) == found, "I1: lost records synced after recovery"

    def _verify(self, disk: MemoryDisk) -> None:
        if any(path.endswith((".log", ".idx", ".start", ".reset")) for path in disk.files()):
            report = verify(disk, DIRECTORY)
            assert report.ok, str(report)

    def _check_flipped(self, disk: MemoryDisk, path: str, at: int) -> None:
        """I14: a bit flip gives correct data or an error, or drops only records not proven durable.

        A record is proven durable by a later record's synced LSN.
        """
        with suppress(LogCorrupt, CorruptRecord):
            log = open_log(disk)
            found = list(log.scan())
            damaged = (path, at)
            self._holds(lambda truth: self._check_proven(truth, log, found, damaged))
            for record in found:
                if record.offsets:
                    assert log.at_offset(record.offset).lsn == record.lsn

    def _check_proven(
        self, truth: Expected, log: Log, found: list[Record], damaged: tuple[str, int]
    ) -> None:
        truth.check_bytes(log, found)
        proven = self._proven(truth, log, *damaged)
        assert log.end_lsn >= proven, f"I14: truncated at {log.end_lsn}, but durable up to {proven}"
        lost = truth.synced_lsn - log.end_lsn
        assert lost <= 0 or log.recovery.torn_bytes, "I14: synced data was lost silently"

    def _proven(self, truth: Expected, log: Log, path: str, at: int) -> int:
        """Return the highest synced LSN stored in an intact record."""
        base = log.segments()[-1].start.lsn
        damaged_lsn = base + at - 64 if path.endswith(".log") else -1
        return max(
            (
                record.synced_lsn
                for record in truth.written
                if base <= record.lsn < truth.synced_lsn
                and not record.lsn <= damaged_lsn < record.next_lsn
            ),
            default=base,
        )


_ACTIONS: Final = (
    LogScript.append,
    LogScript.sync,
    LogScript.reserve,
    LogScript.look_up,
    LogScript.lose_sidecar,
    LogScript.drop,
    LogScript.close,
    LogScript.kill,
    LogScript.cut_power,
    LogScript.copy,
    LogScript.truncate,
    LogScript.reset,
    LogScript.pack,
)
_WEIGHTS: Final = (16, 9, 2, 2, 1, 2, 2, 2, 1, 5, 3, 1, 2)
