"""What a leader knows of running jobs besides their leases. Nothing of it is stored.

A job that was acked before it started has no lease. Its worker counts as alive while it is a member
of the group on this node, or reports the job every few seconds. Once it has done neither for a while,
a note declares its jobs lost. Progress is kept for as long as its attempt runs.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import trio

from chronosdb.node.groups.consumers import Consumers
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.stored.records import FailureNote, pack_runs
from chronosdb.node.partition.views.early_acks import Runner
from chronosdb.node.partition.writing import proposals
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.sched import RunSet
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Overloaded

_CHECK_S: Final = 1.0
#: A worker's jobs are lost after the lease grace, and this many further checks without a sign of it.
#: Counting checks instead of seconds leaves out the time in which this process was paused.
_SPARE_CHECKS: Final = 5
#: The jobs that one note declares lost.
_LOST_JOBS: Final = 256
#: The progress of ended attempts is forgotten after this many checks.
_SWEEP_CHECKS: Final = 10
_SWEEP_STEP: Final = 512
#: The memory for all progress on a node, and what an entry takes besides its text.
_PROGRESS_BYTES: Final = 64 * 1024 * 1024
_ENTRY_BYTES: Final = 256
_LOST: Final = "its worker has gone without reporting an end"


class _Progress(NamedTuple):
    attempt: int
    text: str


@dataclass(slots=True)
class _Followed:
    """One partition that has early acks or progress."""

    #: By group and runner: the checks since the last sign of its worker.
    silent: dict[tuple[str, Runner], int] = field(default_factory=dict)
    #: Those whose note is being written.
    losing: set[tuple[str, Runner]] = field(default_factory=set)
    progress: dict[tuple[str, int], _Progress] = field(default_factory=dict)


class RunningJobs:
    """Follows the running jobs of the partitions that this node leads."""

    def __init__(self, consumers: Consumers) -> None:
        self._consumers = consumers
        self._followed: dict[Partition, _Followed] = {}
        self._begun = Signal()
        self._progress_bytes = 0

    def led(self, leader: Partition) -> None:
        """Follow the jobs that were acked early under a partition's former leader."""
        if leader.outcomes.early:
            self.follow(leader)

    def follow(self, leader: Partition) -> _Followed:
        """Check a partition's running jobs from now on, for as long as it has any."""
        if (followed := self._followed.get(leader)) is None:
            followed = self._followed[leader] = _Followed()
            self._begun.set()
        return followed

    def note(
        self, leader: Partition, group: str, worker: m.WorkerInfo, reported: Iterable[m.Reported]
    ) -> None:
        """Take the running attempts of a report. Raises Overloaded if progress finds no room."""
        is_full = False
        for one in reported:
            if one.ended_as != "running":
                continue
            followed = self.follow(leader)
            followed.silent.pop((group, Runner(worker, one.attempt)), None)
            if one.progress_json and _is_running(leader, group, one.position, one.attempt):
                self._forget(followed, (group, one.position))
                is_full = self._progress_bytes > _PROGRESS_BYTES
                if not is_full:
                    followed.progress[group, one.position] = _Progress(
                        one.attempt, one.progress_json
                    )
                    self._progress_bytes += _ENTRY_BYTES + len(one.progress_json)
        if is_full:
            raise Overloaded("the node has no memory for more progress; report smaller values")

    def progress(self, leader: Partition, group: str, position: int) -> str | None:
        """Return the latest progress of a job's running attempt."""
        followed = self._followed.get(leader)
        known = followed and followed.progress.get((group, position))
        return known.text if known and _is_running(leader, group, position, known.attempt) else None

    async def run(self) -> None:
        """Check the followed partitions once a second, until cancelled."""
        checks = 0
        while True:
            while not self._followed:
                await self._begun.wait()
            await trio.sleep(_CHECK_S)
            checks += 1
            for leader in list(self._followed):
                await self._check(leader, sweeps=checks % _SWEEP_CHECKS == 0)

    async def _check(self, leader: Partition, *, sweeps: bool) -> None:
        followed = self._followed[leader]
        for n, key in enumerate(list(followed.progress) if sweeps or leader.stopping else ()):
            known = followed.progress.get(key)
            if known and (leader.stopping or not _is_running(leader, *key, known.attempt)):
                self._forget(followed, key)
            if n % _SWEEP_STEP == _SWEEP_STEP - 1:
                await trio.lowlevel.checkpoint()
        # An early ack that is being committed is not in the view yet.
        has_jobs = leader.outcomes.early or leader.has_open_writes
        if not followed.progress and (leader.stopping or not has_jobs):
            del self._followed[leader]
        elif not leader.stopping:
            self._check_workers(leader, followed)

    def _check_workers(self, leader: Partition, followed: _Followed) -> None:
        """Count a check against each silent worker, unless it has no way to reach this leader."""
        rules = leader.deliveries.grace_rules
        if not leader.deliveries.holds.may_send() or rules.reachable_s() > trio.current_time():
            return
        followed.silent = {
            (group, runner): followed.silent.get((group, runner), 0) + 1
            for group, runners in leader.outcomes.early.items()
            for runner in runners
            if not self._consumers.has_member(leader.id.topic, group, runner.worker.member)
        }
        for key, checks in followed.silent.items():
            # A balancer's first probe after a start moves the time since when workers can return.
            silent_s = min(checks, trio.current_time() - rules.reachable_s())
            if silent_s > _SPARE_CHECKS + rules.grace_ms / 1000 and key not in followed.losing:
                _declare_lost(leader, followed, key)

    def _forget(self, followed: _Followed, key: tuple[str, int]) -> None:
        if (known := followed.progress.pop(key, None)) is not None:
            self._progress_bytes -= _ENTRY_BYTES + len(known.text)


def _declare_lost(leader: Partition, followed: _Followed, key: tuple[str, Runner]) -> None:
    """Log that a runner's jobs are lost, one note after another. A later check repeats a refusal."""
    group, runner = key
    positions = leader.outcomes.early.get(group, {}).get(runner)
    if not positions or key not in followed.silent or group not in leader.groups:
        return
    some = RunSet()
    for start, stop in positions:
        if some.count >= _LOST_JOBS:
            break
        some.add(start, min(stop, start + _LOST_JOBS - some.count))
    note = FailureNote(
        group, pack_runs(some), runner.attempt, _LOST, False, None, runner.worker, "lost"
    )
    with suppress(ChronosError):
        written = partial(_on_written, leader, followed, key)
        leader.submit(proposals.failure(leader.groups[group], note, written))
        followed.losing.add(key)


def _on_written(
    leader: Partition, followed: _Followed, key: tuple[str, Runner], error: ChronosError | None
) -> None:
    followed.losing.discard(key)
    if error is None:
        _declare_lost(leader, followed, key)


def _is_running(leader: Partition, group: str, position: int, attempt: int) -> bool:
    queue = leader.deliveries.queue(group)
    if queue and any(
        lease.attempt == attempt for *_, lease in queue.leases(position, position + 1)
    ):
        return True
    runner = leader.outcomes.early.runner_of(group, position)
    return runner is not None and runner.attempt == attempt
