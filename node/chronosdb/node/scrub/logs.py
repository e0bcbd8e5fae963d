"""Scrubbing a log: verifying its records, and repairing or reporting the corrupt ones."""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from chronosdb.node.partition.opening import OpenReplica
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.scrub.progress import CorruptRange, Progress
from chronosdb.node.scrub.targets import ScrubTarget
from chronosdb.node.scrub.throttle import Throttle
from chronosdb.wal import CorruptRecord, DiskFull, LogClosed, OutOfRange

logger = logging.getLogger(__name__)

_REMEDY: Final = (
    "no replica could repair it: start a node that has an intact replica, and check the disk; as a"
    " last resort, restore a backup, which lacks everything written after it"
)


class LogScrubber:
    """Finds and repairs corrupt records in a partition's log.

    It reads only committed records, because uncommitted ones could be truncated during the read.
    """

    def __init__(self, env: Environment, throttle: Throttle, progress: Progress) -> None:
        self._threads = env.threads
        self._heavy = env.heavy
        self._throttle = throttle
        self._progress = progress
        self.scrubbed_bytes = 0
        self.repairs = 0

    async def scrub(
        self,
        target: ScrubTarget,
        lsn: int,
        stop_lsn: int | None = None,
        on_progress: Callable[[int], None] = lambda _lsn: None,
    ) -> bool:
        """Verify and repair an LSN range, by default to the end; return False if interrupted.

        Neither bound needs to be a record boundary.

        Raises:
            LogFailed: the disk failed during a repair.
        """
        opened = target.opened
        if opened is None:
            return False
        log = opened.log
        committed_lsn = opened.state.applied_lsn
        stop_lsn = committed_lsn if stop_lsn is None else min(stop_lsn, committed_lsn)
        try:
            if lsn > log.start_lsn:
                lsn = await self._threads.run(log.boundary_near, lsn)
            while (lsn := max(lsn, log.start_lsn)) < stop_lsn and target.opened is opened:
                async with self._throttle.step():
                    with suppress(OutOfRange):  # retention has just deleted the segment
                        next_lsn = await self._step(target, opened, lsn)
                        self._throttle.charge(next_lsn - lsn)
                        self.scrubbed_bytes += next_lsn - lsn
                        on_progress(lsn := next_lsn)
        except LogClosed, OutOfRange:
            return False
        except OSError as error:
            logger.warning("partition %s: cannot scrub the log now: %s", _name(target), error)
            return False
        return lsn >= stop_lsn

    async def _step(self, target: ScrubTarget, opened: OpenReplica, lsn: int) -> int:
        """Verify the next records, starting at `lsn`; return the LSN at which to continue.

        A corrupt record is repaired if possible. Otherwise it is reported and skipped.
        """
        with suppress(CorruptRecord):  # one failed read proves nothing
            return await self._verify(target, opened, lsn)
        try:
            return await self._verify(target, opened, lsn)
        except CorruptRecord as error:
            corruption = error
        if await self._rewrite(target, opened, lsn) or await target.repair_record(opened, lsn):
            with suppress(CorruptRecord):
                next_lsn = await self._verify(target, opened, lsn)
                self.repairs += 1
                logger.warning(
                    "partition %s: the scrub repaired lsn %d, which was corrupt: %s",
                    _name(target),
                    lsn,
                    corruption.why,
                )
                return next_lsn
        next_lsn = await self._threads.run(opened.log.skip_corrupt, lsn)
        _require_open(target, opened)
        found = CorruptRange(lsn, next_lsn, corruption.why)
        if self._progress.mark_corrupt(target.identity.directory, found):
            logger.error(
                "partition %s: the scrub found a corrupt record (%s); %s",
                _name(target),
                corruption,
                _REMEDY,
            )
        return next_lsn

    async def _verify(self, target: ScrubTarget, opened: OpenReplica, lsn: int) -> int:
        next_lsn = await self._heavy.run(opened.log.scrub, lsn, opened.state.applied_lsn)
        self._progress.mark_intact(target.identity.directory, lsn, next_lsn)
        return next_lsn

    async def _rewrite(self, target: ScrubTarget, opened: OpenReplica, lsn: int) -> bool:
        """Repair a record that is corrupt on disk by rewriting it from the OS page cache.

        Returns False if the cache has no intact copy.
        """
        async with target.log_lock:
            _require_open(target, opened)
            try:
                await self._threads.run(opened.log.rewrite, lsn)
            except DiskFull:  # A packed segment must be unpacked first.
                return False
            except CorruptRecord:
                # This failed read needs no second repair beside the one under way.
                opened.log.clear_corruption()
                return False
        return True


def describe(target: ScrubTarget, found: CorruptRange) -> str:
    """Return a message for operators that describes a corrupt log range and its remedy."""
    return (
        f"the log of {_name(target)} (partitions/{target.identity.directory}) is corrupt from lsn"
        f" {found.start_lsn} to {found.stop_lsn} ({found.reason}); {_REMEDY}"
    )


def describe_suspect(target: ScrubTarget, lsn: int) -> str:
    """Return a message for operators about a failed read that no repair or scrub has cleared."""
    return (
        f"the log of {_name(target)} (partitions/{target.identity.directory}) cannot be read at lsn"
        f" {lsn}; if this lasts, {_REMEDY}"
    )


def _require_open(target: ScrubTarget, opened: OpenReplica) -> None:
    if target.opened is not opened or opened.log.has_deferred_repair:
        raise LogClosed(f"cannot scrub partition {_name(target)}: its log is being reopened")


def _name(target: ScrubTarget) -> str:
    return f"{target.identity.topic}/{target.identity.partition}"
