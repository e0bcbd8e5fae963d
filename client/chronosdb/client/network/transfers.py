"""Keeps a request from timing out behind the same client's earlier bytes (guarantee I42).

Buffers and proxies hide how far bytes have come, so only answers count. The answer to a large
request restarts the timeouts of those that began with it or later. Nothing that is sent afterwards
does, so a request that the node never answers still times out.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import Final

import anyio

from chronosdb.common.advice import STALL_ADVICE

#: Requests that begin within this time can be sent and answered in any order.
_TOGETHER_S: Final = 0.1
#: A quicker answer has held up nothing.
_SLOW_S: Final = 0.2
#: A node reports a request that is still arriving more often than this.
_RECENT_S: Final = 1.5
_SLOW_LINK_ADVICE: Final = (
    "large messages were still on their way: raise the timeout, or use a faster network"
)


class Transfers:
    """The progress of large messages on all of a client's connections, which share its link."""

    def __init__(self) -> None:
        #: The deadline of each request in progress, with its start and its timeout.
        self._deadlines: dict[anyio.CancelScope, tuple[float, float]] = {}
        #: When a message was last seen to take long on its way, in either direction.
        self.crawled_s = -inf
        #: The arguments of the last restart.
        self._sent_s = self._answered_s = -inf

    @contextmanager
    def deadline(self, timeout_s: float, spent_s: float) -> Iterator[None]:
        """Leave the block after a request's timeout, of which `spent_s` have passed."""
        began_s = anyio.current_time() - spent_s
        with anyio.CancelScope(deadline=began_s + timeout_s) as scope:
            self._deadlines[scope] = began_s, timeout_s
            try:
                yield
            finally:
                del self._deadlines[scope]

    def advice(self) -> str:
        """Say what is known of the cause of a timeout."""
        is_slow = anyio.current_time() < self.crawled_s + _RECENT_S
        return _SLOW_LINK_ADVICE if is_slow else STALL_ADVICE

    def note_answer(self, sent_s: float, answered_s: float) -> None:
        """Restart the timeouts that may have waited for a large request or its response."""
        is_repeat = sent_s >= self._sent_s and answered_s < self._answered_s + _TOGETHER_S
        if is_repeat or answered_s < sent_s + _SLOW_S:
            return
        self._sent_s = sent_s
        self._answered_s = answered_s
        for scope, (began_s, timeout_s) in self._deadlines.items():
            if sent_s <= began_s + _TOGETHER_S:
                scope.deadline = max(scope.deadline, answered_s + timeout_s)
