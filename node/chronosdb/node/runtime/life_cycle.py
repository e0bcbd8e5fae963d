"""The life cycle of a process, which all its entrances follow (guarantee I44).

It is the same for a standalone node, a cluster's node, a worker process and its supervisor.

========  ==========================================  ===========================================
Stage     Requests                                    `/ready`
========  ==========================================  ===========================================
STARTING  Wait: over HTTP in `wait_for_start`, for    503
          as long as they allow, and otherwise in
          the listener's backlog. A node without a
          majority refuses them
SERVING   Are served                                  200, once every stored partition is open
DRAINING  Are served, but a pull leases nothing and   503
          a long poll ends. HTTP responses close
          their connections
STOPPED   Are refused                                 503
========  ==========================================  ===========================================

A stop takes these steps. Each may last until its `Deadline`, a share of `shutdown_timeout`.

1. The node hands over its leaderships and finishes its webhook calls. Its ports stay open, so that
   a balancer has time to notice `/ready`.
2. It closes its HTTP and Kafka ports, and finishes the requests that it has begun.
3. It is STOPPED: it has itself fenced, finishes its queued writes, tells its native clients, and
   closes its logs.

The workers of a machine take step 3 together, because each serves requests for the others.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from math import inf
from typing import Final, final

import trio

from chronosdb.node.runtime.reachability import Reachability

#: How long a request waits for a failover.
FAILOVER_WAIT_S: Final = 10.0
#: As many as the HTTP API serves at a time.
_WAITING_MAX: Final = 4096


class Stage(Enum):
    """The stages in their order. A process that is stopped while it starts skips the middle ones."""

    STARTING = auto()
    SERVING = auto()
    DRAINING = auto()
    STOPPED = auto()


class Deadline(Enum):
    """The share of `shutdown_timeout` after which a step of a stop is cut short."""

    HANDOVER = 0.75
    REQUESTS = 0.875
    EXIT = 1.0


@final
class LifeCycle:
    """The stage of one process."""

    def __init__(self) -> None:
        self.stage = Stage.STARTING
        #: Whether a start has found that it cannot reach a majority of the voters.
        self.lacks_majority = False
        #: Called with each new value of `lacks_majority`.
        self.on_majority: Callable[[bool], None] = lambda _: None
        #: Whether it is SERVING or DRAINING.
        self.takes_requests = False
        #: Whether the process serves, and has finished its start.
        self.is_ready = False
        #: Whether it is DRAINING or STOPPED.
        self.is_stopping = False
        #: Whether step 2 of a stop has begun, so that a request should start no optional work.
        self.is_closing = False
        self.reachability = Reachability()
        #: Set when requests have no more reason to wait.
        self._decided = trio.Event()
        self._waiting = 0
        #: An ordered set, so that simulations are deterministic.
        self._polls: dict[trio.CancelScope, None] = {}
        self._stop_began_s = inf
        self._stop_timeout_s = 0.0

    def serve(self) -> None:
        """Begin to serve requests, unless the start has been given up."""
        if self.stage is Stage.STARTING:
            self.stage = Stage.SERVING
            self.takes_requests = True
            self._decided.set()

    def note_majority(self, *, is_lacking: bool) -> None:
        """Note whether a start is held up by other nodes. No request waits for such a start."""
        if self.stage is Stage.STARTING and is_lacking != self.lacks_majority:
            self.lacks_majority = is_lacking
            if is_lacking:
                self._decided.set()
            else:
                self._decided = trio.Event()
            self.on_majority(is_lacking)

    def finish_start(self) -> None:
        """Become ready."""
        self.is_ready = self.stage is Stage.SERVING
        self.reachability.note_ready()

    def drain(self, timeout_s: float) -> None:
        """Begin a stop that may take `timeout_s`."""
        self._stop_began_s = trio.current_time()
        self._stop_timeout_s = timeout_s
        self._leave_service(Stage.DRAINING)

    async def end(self) -> None:
        """Serve no more requests. Those that still wait for the start are refused first."""
        self._leave_service(Stage.STOPPED)
        while self._waiting:
            await trio.lowlevel.checkpoint()

    def deadline_s(self, deadline: Deadline) -> float:
        """Return the time of a deadline on trio's clock; infinity before a stop."""
        return self._stop_began_s + deadline.value * self._stop_timeout_s

    async def wait_for_start(self, timeout_s: float) -> None:
        """Hold a request while the process is starting and on its way, for at most `timeout_s`."""
        if self.stage is Stage.STARTING and self._waiting < _WAITING_MAX:
            self._waiting += 1
            try:
                with trio.move_on_after(timeout_s):
                    await self._decided.wait()
            finally:
                self._waiting -= 1

    @contextmanager
    def long_poll(self, timeout_s: float) -> Iterator[trio.CancelScope]:
        """Cancel the block after `timeout_s`, or as soon as the process is stopping."""
        with trio.move_on_after(timeout_s) as scope:
            if self.is_stopping:
                scope.cancel()
            self._polls[scope] = None
            try:
                yield scope
            finally:
                del self._polls[scope]

    def _leave_service(self, stage: Stage) -> None:
        self.stage = stage
        self.takes_requests = stage is Stage.DRAINING
        self.is_ready = False
        self.is_stopping = True
        self._decided.set()
        for scope in self._polls:
            scope.cancel()
