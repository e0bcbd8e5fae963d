"""What a stop needs to know about the clients of a port: which are busy, and which have stalled."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from typing import Final, Protocol, final

import trio

from chronosdb.node.runtime.network.streams import Stream

#: A port is quiet once it has served no request for this long.
QUIET_S: Final = 1.0
#: A client has stalled if so many checks in a row find no progress. A stall of the node therefore
#: costs it only one of them.
CHECK_S: Final = 0.1
_CHECKS_MAX: Final = 10


class _Request(Protocol):
    is_probe: bool
    has_more_body: bool
    status: int


@dataclass(slots=True)
class _Wait:
    client: Stream
    #: From when it is known to have lasted too long. Only a wait for input ends with any progress.
    overdue_s: float
    #: The bytes that the stream had transferred at the last check, and the checks since they changed.
    transferred: int = -1
    checks: int = 0


@final
class Traffic:
    """The requests of one port, and their waits for clients."""

    def __init__(self) -> None:
        self._requests: set[_Request] = set()
        #: When the first and the last request since the port was quiet have ended, probes aside.
        self._first_s = -inf
        self._last_s = -inf
        self._waits: dict[trio.CancelScope, _Wait] = {}

    def begin(self, request: _Request) -> None:
        """Note that a request's head has arrived."""
        self._requests.add(request)

    def end(self, request: _Request) -> None:
        """Note that a request has ended."""
        self._requests.remove(request)
        if not request.is_probe:
            now_s = trio.current_time()
            if now_s - self._last_s > QUIET_S:
                self._first_s = now_s
            self._last_s = now_s

    def quiet_s(self, *, in_cluster: bool) -> float:
        """Return the time from which no further request is expected.

        A standalone node waits no longer than its clients have been busy. A request that crosses its
        close has no effect, and would have been refused a moment later.
        """
        if any(not (one.is_probe or one.has_more_body or one.status) for one in self._requests):
            return inf
        if in_cluster or self._last_s >= self._first_s + QUIET_S:
            return self._last_s + QUIET_S
        return 2 * self._last_s - self._first_s

    @contextmanager
    def waiting_for(self, client: Stream, *, is_input: bool) -> Iterator[trio.CancelScope]:
        """Let `end_stalled` cancel a block that waits for a client to send or to read."""
        overdue_s = trio.current_time() + _CHECKS_MAX * CHECK_S if is_input else inf
        with trio.CancelScope() as scope:
            self._waits[scope] = _Wait(client, overdue_s)
            try:
                yield scope
            finally:
                del self._waits[scope]

    def end_stalled(self) -> None:
        """Cancel the waits that make no progress. Call this every `CHECK_S`."""
        for scope, wait in self._waits.items():
            transferred = wait.client.transferred_bytes()
            wait.checks = wait.checks + 1 if transferred == wait.transferred else 0
            wait.transferred = transferred
            if wait.checks >= (1 if trio.current_time() >= wait.overdue_s else _CHECKS_MAX):
                scope.cancel()
