"""Lets in-process nodes' disks hang or crawl in virtual time."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest
import trio

from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.environment import Environment
from chronosdb.testing.machine import Machine
from tests.simulation.threads import SteppedThreads


class SickDisks:
    """Gives each machine that starts from now on threads that pause inside disk calls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        #: Each slow machine's time per fsync, and when its fault ends.
        self._faults: dict[Machine, tuple[float, float]] = {}
        self._threads: list[SteppedThreads] = []
        self._environment = Machine.environment
        monkeypatch.setattr("tests.simulation.threads.sleep", trio.sleep)  # For any clock.
        monkeypatch.setattr(Machine, "environment", lambda machine: self._stepped(machine))  # noqa: PLW0108

    def slow(self, machine: Machine, sync_s: float, for_s: float) -> None:
        """Make each fsync take `sync_s`, or until the fault ends if that is sooner."""
        self._faults[machine] = sync_s, trio.current_time() + for_s

    def _stepped(self, machine: Machine) -> Environment:
        now_s = trio.lowlevel.current_clock().current_time

        def delay_s(call: str) -> float:
            sync_s, until_s = self._faults.get(machine, (0.0, 0.0))
            return max(0.0, min(sync_s, until_s - now_s())) if "sync" in call else 0.0

        threads = SteppedThreads(delay_s, lambda: not delay_s("sync"))
        machine.disk.overheard = lambda call, _details: threads.on_disk_call(call)
        machine.threads = threads  # type: ignore[assignment]
        self._threads.append(threads)
        # Unlike the default, this clock can be read in a thread.
        return replace(self._environment(machine), clock=Clock(lambda: machine.wall.at(now_s())))

    def close(self) -> None:
        for threads in self._threads:
            threads.kill()


@contextmanager
def sick_disks(monkeypatch: pytest.MonkeyPatch) -> Iterator[SickDisks]:
    disks = SickDisks(monkeypatch)
    try:
        yield disks
    finally:
        disks.close()
