"""Finds the nodes whose disks hang, or are far slower than their peers' (guarantee I22).

The comparison is relative, because moving leaders cannot help if all disks are slow. It needs
current measurements, so while any disk seems slow, idle nodes make small writes to have one.
"""

from collections.abc import Callable
from math import inf
from statistics import median_high
from typing import Final

import trio

from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft.machine.by_machine import MachineOf, by_machine

#: A disk becomes slow at this delay, if that is also this many times the median of its peers'.
_SLOW_MS: Final = 250
_SLOW_RATIO: Final = 10
#: It recovers below either of these. The gap keeps a borderline disk from flapping.
_WELL_MS: Final = 125
_WELL_RATIO: Final = 3
#: How long the measurements must agree before a disk counts as slow, and as recovered.
_CONFIRM_S: Final = 2.0
_RECOVER_S: Final = 5.0
_PROBE_INTERVAL_S: Final = 0.25


class SlowDisks:
    """Compares the disk delays in heartbeats (no I/O). A report is valid for `valid_s`."""

    def __init__(self, valid_s: float, machine_of: Callable[[], MachineOf] = dict) -> None:
        self._valid_s = valid_s
        self._machine_of = machine_of
        #: Each node's last delay, and when it arrived.
        self._reports: dict[str, tuple[int | None, float]] = {}
        self._slow: set[str] = set()
        #: Since when a node's reports have contradicted its state.
        self._turning_s: dict[str, float] = {}
        self._probe_until_s = -inf

    def slow(self, now_s: float) -> frozenset[str]:
        """Return the reporting nodes whose disks are slow."""
        return frozenset(node for node in self._slow if self._is_current(node, now_s))

    def wants_probes(self, now_s: float) -> bool:
        """Return whether idle nodes should measure their disks."""
        return now_s < self._probe_until_s

    def record(self, node: str, disk_ms: int | None, now_s: float) -> bool:
        """Record a node's disk delay, and return whether it became slow or recovered."""
        since_s = self._turning_s.pop(node, now_s)
        if since_s < now_s and not self._is_current(node, now_s):
            since_s = now_s
        self._reports[node] = disk_ms, now_s
        is_slow = node in self._slow
        if not is_slow and (disk_ms or 0) < _SLOW_MS:
            return False
        self._probe_until_s = now_s + self._valid_s
        if disk_ms is None:
            return False
        least_ms, ratio = (_WELL_MS, _WELL_RATIO) if is_slow else (_SLOW_MS, _SLOW_RATIO)
        if is_slow == (disk_ms >= max(least_ms, ratio * self._peers_ms(node, now_s))):
            return False
        if now_s - since_s < (_RECOVER_S if is_slow else _CONFIRM_S):
            self._turning_s[node] = since_s
            return False
        self._slow ^= {node}
        return True

    def _peers_ms(self, node: str, now_s: float) -> float:
        """Return the median delay of the other machines' disks.

        An unmeasured disk counts as slow, so that it cannot make another look slow.
        """
        delays_ms = {
            peer: inf if disk_ms is None else disk_ms
            for peer, (disk_ms, _) in self._reports.items()
            if self._is_current(peer, now_s)
        }
        machines_ms = [
            median_high(delays_ms[peer] for peer in peers)
            for peers in by_machine(delays_ms, self._machine_of()).values()
            if node not in peers
        ]
        return median_high(machines_ms) if machines_ms else inf

    def _is_current(self, node: str, now_s: float) -> bool:
        return now_s - self._reports[node][1] <= self._valid_s


class DiskProbe:
    """Measures this node's disk on request, with `write`: a small, synced write."""

    def __init__(self, env: Environment, write: Callable[[], None], lasts_s: float) -> None:
        self._threads = env.threads
        self._write = write
        self._lasts_s = lasts_s
        self._until_s = -inf
        self._requested = Signal()

    def request(self) -> None:
        """Keep measuring for `lasts_s` from now."""
        self._until_s = trio.current_time() + self._lasts_s
        self._requested.set()

    async def run(self) -> None:
        """Serve requests until cancelled."""
        while True:
            await self._requested.wait()
            while trio.current_time() < self._until_s:
                await self._threads.run_urgent(self._write)
                await trio.sleep(_PROBE_INTERVAL_S)
