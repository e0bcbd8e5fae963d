"""Scheduling a node's scrub, and reporting its results.

Logs and timers have separate passes, because a pass over large logs can take days. A third task
retries the ranges that could not be repaired. All three share one rate limit.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec
import trio

from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.scrub.logs import LogScrubber, describe, describe_suspect
from chronosdb.node.scrub.progress import Cursor, load_progress
from chronosdb.node.scrub.targets import ScrubTarget
from chronosdb.node.scrub.throttle import Throttle
from chronosdb.node.scrub.timers import count_lost_timers
from chronosdb.wal import ViewsCorrupt, ViewsUnavailable, layout
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import ProblemKind

logger = logging.getLogger(__name__)

_PROGRESS_FILE: Final = "scrub"
#: The delay after a start, and between two retries of a failed repair, unless the interval is shorter.
_PAUSE_S: Final = 60.0
#: A restart repeats about this much of a pass.
_SAVE_EVERY_S: Final = 10.0
#: A replica reopens its log when its role changes. One that stays closed is left to the next pass.
_ATTEMPTS: Final = 3
_REOPEN_S: Final = 1.0


class Scrubber:
    """Periodically checks the logs and timers of all partitions on this node for corruption."""

    def __init__(
        self,
        env: Environment,
        data_dir: str,
        targets: Callable[[], Sequence[ScrubTarget]],
        *,
        bytes_per_s: int,
        interval_ms: int,
    ) -> None:
        self._env = env
        self._path = layout.join(data_dir, _PROGRESS_FILE)
        self._targets = targets
        self._enabled = bytes_per_s > 0
        self._interval_ms = interval_ms
        self._pause_s = min(_PAUSE_S, interval_ms / 1000)
        self._progress = load_progress(env.disk, self._path)
        if not self._enabled:  # nothing would ever clear them
            self._progress.corrupt.clear()
        self._saved = msgspec.json.encode(self._progress)
        self._saving = trio.Lock()
        self._throttle = Throttle(bytes_per_s)
        self._logs = LogScrubber(env, self._throttle, self._progress)

    async def run(self) -> None:
        """Scrub until cancelled.

        Raises:
            ViewsCorrupt: timers are missing or unreadable; they must be rebuilt from the logs.
            LogFailed: the disk failed during a repair.
        """
        if not self._enabled:
            return
        await trio.sleep(self._pause_s)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_passes, self._progress.logs, self._scrub_log)
            nursery.start_soon(self._run_passes, self._progress.timers, self._check_timers)
            nursery.start_soon(self._run_retries)
            while True:
                await trio.sleep(min(_SAVE_EVERY_S, self._pause_s))
                await self._save()

    async def problems(self) -> list[Problem]:
        """Report each log's first corrupt range, or else the record on which a read has failed."""
        found = []
        for target in self._targets() if self._enabled else ():
            if ranges := self._progress.corrupt.get(target.identity.directory):
                message = describe(target, ranges[0])
            elif target.opened is not None and (lsn := target.opened.log.suspect_lsn) is not None:
                message = describe_suspect(target, lsn)
            else:
                continue
            found.append(ProblemKind.CORRUPT_LOG.problem(message, topic=target.identity.topic))
        return found

    def metrics(self) -> list[Metric]:
        """Return the scrub's metrics."""
        logs = self._logs
        progress = self._progress
        cursors = {"logs": progress.logs, "timers": progress.timers}
        return [
            single_metric("scrub_bytes", "Log bytes scrubbed.", logs.scrubbed_bytes, counts=True),
            single_metric(
                "scrub_repairs",
                "Corrupt places that the scrub repaired.",
                logs.repairs,
                counts=True,
            ),
            single_metric(
                "scrub_corrupt_ranges",
                "Corrupt log ranges that could not be repaired.",
                sum(map(len, progress.corrupt.values())),
            ),
            single_metric(
                "scrub_timer_mismatches",
                "Rebuilds of the views because pending events had no timer; survives restarts.",
                progress.timer_mismatches,
                counts=True,
            ),
            Metric(
                "scrub_completed_timestamp_seconds",
                "When the last pass over the `logs` or the `timers` ended; 0 if none has.",
                ["check"],
                [((name,), cursor.completed_ms / 1000) for name, cursor in cursors.items()],
            ),
        ]

    async def _run_passes(
        self, cursor: Cursor, visit: Callable[[ScrubTarget], Awaitable[bool]]
    ) -> None:
        """Visit every partition once per interval, first finishing a pass that was interrupted."""
        now_ms = self._env.clock.now_ms
        while True:
            if cursor.partition is None:
                # A start in the future means that the clock was wrong: that must not stop the scrub.
                while 0 <= (age_ms := now_ms() - cursor.started_ms) < self._interval_ms:  # noqa: ASYNC110
                    await trio.sleep(min(self._pause_s, (self._interval_ms - age_ms) / 1000))
                cursor.partition = (0, 0)
                cursor.lsn = 0
                cursor.started_ms = now_ms()
            for target in self._targets():
                await trio.lowlevel.checkpoint()
                if _key(target) < cursor.partition:
                    continue
                if _key(target) > cursor.partition:
                    cursor.partition = _key(target)
                    cursor.lsn = 0
                for _ in range(_ATTEMPTS):
                    if await visit(target):
                        break
                    await trio.sleep(_REOPEN_S)
            cursor.partition = None
            cursor.completed_ms = now_ms()

    async def _scrub_log(self, target: ScrubTarget) -> bool:
        cursor = self._progress.logs

        def advance(lsn: int) -> None:
            cursor.lsn = lsn

        return await self._logs.scrub(target, cursor.lsn, on_progress=advance)

    async def _check_timers(self, target: ScrubTarget) -> bool:
        # The check cannot resume. After a restart the pass goes on with the next partition, so that
        # a large one cannot starve the others.
        identity = target.identity
        self._progress.timers.partition = (identity.topic_id, identity.partition + 1)
        lost = None
        with suppress(ViewsUnavailable):
            lost = await count_lost_timers(target, self._env.heavy, self._throttle)
        if lost:
            self._progress.timer_mismatches += 1
            await self._save()
            raise ViewsCorrupt(
                f"partition {identity.topic}/{identity.partition}: {lost} pending events have no"
                " timer; restart the node to rebuild the timers from the logs"
            )
        return lost is not None

    async def _run_retries(self) -> None:
        """Periodically try again to repair the log ranges that are known to be corrupt.

        Also check any record on which an ordinary read has failed.
        """
        corrupt = self._progress.corrupt
        while True:
            gone = set(corrupt)
            for target in self._targets():
                gone.discard(target.identity.directory)
                await self._retry(target)
            for directory in gone:
                corrupt.pop(directory, None)
            await trio.sleep(self._pause_s)

    async def _retry(self, target: ScrubTarget) -> None:
        await trio.lowlevel.checkpoint()
        if target.opened is None:
            return
        log = target.opened.log
        directory = target.identity.directory
        if (lsn := log.suspect_lsn) is not None:
            await self._logs.scrub(target, lsn, lsn + 1)
        for known in list(self._progress.corrupt.get(directory, ())):
            if log.start_lsn < known.stop_lsn and known.start_lsn < log.end_lsn:
                self._progress.mark_intact(directory, 0, log.start_lsn)
                await self._logs.scrub(target, known.start_lsn, known.stop_lsn)
            else:  # deleted by retention, or the log was replaced
                self._progress.mark_intact(directory, known.start_lsn, known.stop_lsn)

    async def _save(self) -> None:
        async with self._saving:
            data = msgspec.json.encode(self._progress)
            if data == self._saved:
                return
            try:
                await self._env.threads.run(self._env.disk.write_file_atomic, self._path, data)
            except OSError as error:  # a full or failing disk is reported elsewhere
                logger.debug("cannot save the scrub's progress, will retry: %s", error)
            else:
                self._saved = data


def _key(target: ScrubTarget) -> tuple[int, int]:
    return target.identity.topic_id, target.identity.partition
