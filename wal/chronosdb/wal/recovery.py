"""Distinguishing a torn tail from corruption, and the recovery report.

A crash may leave any part of the writes since the last sync. Such a torn tail was never
acknowledged and is truncated. An invalid record is corruption instead if it is known to have been
durable, either from the caller or from the `synced_lsn` of a later record.
"""

from dataclasses import dataclass
from enum import Enum


class TailContent(Enum):
    """What a log file contains after its last good record: nothing, garbage or more records."""

    NOTHING = "nothing: the file ends, or only zeros follow"
    GARBAGE = "bytes, but no valid record"
    UNSYNCED = "valid records, written before this lsn was durable"
    WITNESS = "a valid record, written after this lsn was durable"
    MISMATCH = "a valid record that does not continue the one before it"


class Verdict(Enum):
    """Recovery's finding about the end of a log: clean, torn by a crash, or corrupt."""

    CLEAN = "the log ends here"
    TORN = "the tail was never durable: truncate it"
    CORRUPT = "durable data is lost: change nothing"


# (the caller knows that the invalid record was durable, tail content) -> verdict
VERDICTS: dict[tuple[bool, TailContent], Verdict] = {
    (False, TailContent.NOTHING): Verdict.CLEAN,
    (False, TailContent.GARBAGE): Verdict.TORN,
    (False, TailContent.UNSYNCED): Verdict.TORN,
    (False, TailContent.WITNESS): Verdict.CORRUPT,
    # A crash cannot produce a valid record with the right LSN but wrong counters.
    (False, TailContent.MISMATCH): Verdict.CORRUPT,
    (True, TailContent.NOTHING): Verdict.CORRUPT,
    (True, TailContent.GARBAGE): Verdict.CORRUPT,
    (True, TailContent.UNSYNCED): Verdict.CORRUPT,
    (True, TailContent.WITNESS): Verdict.CORRUPT,
    (True, TailContent.MISMATCH): Verdict.CORRUPT,
}


@dataclass(frozen=True, slots=True)
class Ending:
    """The end of the valid records in the last segment."""

    lsn: int
    """The first LSN without a valid record."""
    content: TailContent
    written_end: int
    """LSN after the last byte that is not zero; `lsn` if there is none."""
    why: str
    """The reason why the bytes at `lsn` are invalid."""

    def verdict(self, durable_lsn: int) -> Verdict:
        """Classify the log's end as clean, torn or corrupt, given the known durable LSN."""
        return VERDICTS[self.lsn < durable_lsn, self.content]

    def corruption(self, durable_lsn: int) -> str | None:
        """Describe the corruption, or return None if the tail is clean or torn."""
        if self.verdict(durable_lsn) is not Verdict.CORRUPT:
            return None
        known = f"; the log was durable up to lsn {durable_lsn}" if self.lsn < durable_lsn else ""
        return f"at lsn {self.lsn}: {self.why}; followed by {self.content.value}{known}"


@dataclass(frozen=True, slots=True)
class Recovery:
    """A report of what crash recovery found when a log was opened."""

    directory: str
    segments: int
    start_lsn: int
    end_lsn: int
    torn_bytes: int
    """The number of unsynced bytes after `end_lsn`. Opening for writing truncates them."""
    corruption: tuple[str, ...]
    """Descriptions of any corruption. A corrupt log can only be opened read-only."""
    unreadable: bool = False
    """Whether `corruption` includes read errors, which may be transient."""

    def __str__(self) -> str:
        text = (
            f"log {self.directory}: {self.segments} segments, "
            f"lsn {self.start_lsn} to {self.end_lsn}, {self.torn_bytes} torn bytes at its end"
        )
        if not self.corruption:
            return text
        lines = "".join(f"\n  {line}" for line in self.corruption)
        return (
            f"{text}; DAMAGED, nothing was changed:{lines}\n"
            "Restore the directory from a replica or a backup; `chronos log verify` has details."
        )
