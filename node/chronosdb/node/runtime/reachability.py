"""Since when clients can reach a node that has started. A lease grace counts from then (I27).

A balancer that follows `/ready` passes clients on only after its next probe, so that probe counts,
and not the end of the start. No probe is awaited, because its sender may never return.
A worker process is reachable only when its whole machine is.
"""

from collections.abc import Callable
from math import inf
from typing import Final, final

import trio

from chronosdb.node.runtime.concurrency.signal import Signal

#: The time in which balancers notice a start: Kubernetes' default interval between probes.
_PROBE_WAIT_S: Final = 10.0
#: How long a worker waits for its machine, another of whose workers may never start.
_MACHINE_WAIT_S: Final = 60.0
_PROBERS_MAX: Final = 256


@final
class Reachability:
    """Follows a start, and the probes around its end."""

    def __init__(self) -> None:
        self._changed = Signal()
        self._ready_s = inf
        #: The addresses that have been told that the node is ready.
        self._probers: set[str] = set()
        self._told_s = -inf
        self._machine_s = -inf

    @property
    def since_s(self) -> float:
        """The time on trio's clock. One in the future is the latest that it can turn out to be."""
        machine_s = min(self._machine_s, self._ready_s + _MACHINE_WAIT_S)
        return max(self._ready_s, self._told_s, machine_s)

    def has_begun(self) -> bool:
        """Tell whether clients can reach the node now."""
        return self.since_s <= trio.current_time()

    def may_be_unnoticed(self) -> bool:
        """Tell whether the start is so recent that a balancer may not have probed since."""
        return trio.current_time() < self.since_s + _PROBE_WAIT_S

    async def follow(self, on_reachable: Callable[[], None]) -> None:
        """Call `on_reachable` whenever further clients have got a way to the node, until cancelled."""
        while True:
            await self._changed.wait()
            on_reachable()

    def note_ready(self) -> None:
        """Note the end of the start."""
        self._ready_s = trio.current_time()
        self._changed.set()

    def note_probe(self, address: str) -> None:
        """Note a readiness probe that has succeeded. Only each prober's first is news to it."""
        now_s = trio.current_time()
        is_new = address not in self._probers and len(self._probers) < _PROBERS_MAX
        if is_new and now_s < self._ready_s + _PROBE_WAIT_S:
            self._probers.add(address)
            self._told_s = now_s
            self._changed.set()

    def await_machine(self) -> None:
        """Count this worker as unreachable until `note_machine`."""
        self._machine_s = inf

    def note_machine(self) -> None:
        """Note that this worker's machine has just become reachable."""
        self._machine_s = trio.current_time()
