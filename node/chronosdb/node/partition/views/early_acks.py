"""The jobs that were acked before they started, and have neither reported an end nor been lost."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from chronosdb.node.partition.stored.records import Run
from chronosdb.sched import RunSet, Visible
from chronosdb.wire.messages import WorkerInfo


class Runner(NamedTuple):
    """The worker that runs some jobs, and their attempt number."""

    worker: WorkerInfo
    attempt: int


class EarlyAcks(dict[str, dict[Runner, RunSet]]):
    """The jobs' positions, by group and runner. Invariant: no value is empty, at either depth."""

    def add(self, group: str, runner: Runner, runs: Iterable[Run]) -> None:
        """Note that jobs have started."""
        for run in runs:
            self.setdefault(group, {}).setdefault(runner, RunSet()).add(*run)

    def end(self, group: str, worker: WorkerInfo | None, attempt: int, runs: Sequence[Run]) -> bool:
        """Note that an attempt at some jobs has ended, and tell whether any of them was running."""
        if (runners := self.get(group)) is None:
            return False
        own = worker and Runner(worker, attempt)
        if own in runners and not any(runners[own].gaps(*run) for run in runs):
            return self._remove(group, [own], runs)
        return self._remove(group, [one for one in runners if one.attempt <= attempt], runs)

    def runner_of(self, group: str, position: int) -> Runner | None:
        """Return who runs a job, if it is one of these."""
        runners = self.get(group, {})
        return next((one for one, positions in runners.items() if position in positions), None)

    def lowest(self) -> list[int]:
        """Return the first position of each runner."""
        return [next(iter(own))[0] for runners in self.values() for own in runners.values()]

    def runs(self, group: str, runner: Runner, position: int) -> bool:
        """Tell whether `runner` runs a job."""
        return position in self.get(group, {}).get(runner, ())

    def drop_from(self, group: str, start: int) -> None:
        """Forget a group's jobs from `start` on, which a reset repeats."""
        self._remove(group, list(self.get(group, ())), [(max(0, start), 2**63 - 1)])

    def drop_before(self, first: int) -> bool:
        """Forget the jobs that retention has deleted, and tell whether there were any."""
        dropped = [self._remove(name, list(self[name]), [(0, first)]) for name in list(self)]
        return any(dropped)

    def keep(self, visible: Visible) -> None:
        """Forget the jobs that a split has moved away."""
        for name, runner, positions in [(n, *one) for n in self for one in self[n].items()]:
            own = RunSet(visible.exact(list(iter(positions))))
            self._remove(name, [runner], [gap for run in positions for gap in own.gaps(*run)])

    def saved(self) -> list[tuple[str, Runner, bytes]]:
        """Return the rows for a checkpoint."""
        return [
            (name, runner, positions.edges().tobytes())
            for name, runners in self.items()
            for runner, positions in runners.items()
        ]

    def _remove(self, group: str, runners: Iterable[Runner], runs: Sequence[Run]) -> bool:
        removed = []
        for runner in runners:
            positions = self[group][runner]
            removed += [part for run in runs for part in positions.remove(*run)]
            if not positions:
                del self[group][runner]
        if group in self and not self[group]:
            del self[group]
        return bool(removed)
