"""A node-wide limit on the memory that is held for clients, such as output that they have not read.

A *holder*, such as a connection or a replay, accounts for its memory in a `Share` of the `Budget`.
The limit is enforced in three stages, so that a client that keeps up is served throughout:

1. Above a quarter of the limit, the budget is *tight*: each holder takes only a little more.
2. At the limit it is *full*: work that needs memory waits, in order of arrival. Responses that are
   not urgent, such as the pages of a listing, wait from three quarters on, which leaves room for
   consumers.
3. While any work waits, holders that make no progress are evicted, the largest first. Once work
   has waited for long, so are those that *give way*: readers that take long over one response.
"""

import logging
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import trio

from chronosdb.node.runtime.concurrency.signal import Signal

logger = logging.getLogger(__name__)

#: A holder makes progress by moving this many bytes, or all that it has.
STEP_BYTES: Final = 256 * 1024
_STALLED_S: Final = 2.0
#: Work waits this long for holders that give way, and each of those keeps its memory for `_KEPT_S`.
_PATIENCE_S: Final = 5.0
_KEPT_S: Final = 30.0
#: The memory that is set aside for a response while it is built.
_RESPONSE_BYTES: Final = 6 * 1024 * 1024
#: The memory stays set aside for at most this long. A response that takes longer to build is
#: waiting for something else, and must not hold up the others.
_BUILD_S: Final = 1.0
_CHECK_S: Final = 0.1
_LOG_S: Final = 10.0
#: How many waiting callbacks are woken at once. They take their memory before the next are woken.
_WAKES: Final = 16


@dataclass(slots=True)
class _Line:
    """The responses of one priority that are being built, or that wait for memory."""

    limit: int
    #: Each response is identified by the event that admits it. These hold the times of entry.
    building: dict[trio.Event, float] = field(default_factory=dict)
    waiting: dict[trio.Event, float] = field(default_factory=dict)

    def has_room(self, used: int) -> bool:
        """Tell whether another response fits, counting those that are being built."""
        return used + len(self.building) * _RESPONSE_BYTES < self.limit

    def is_overdue(self, now_s: float) -> bool:
        """Tell whether a response has waited for too long."""
        return now_s - next(iter(self.waiting.values()), now_s) >= _PATIENCE_S


class Budget:
    """A node's memory limit for one purpose, such as clients' requests or their responses.

    A task must run `run`, or else work that waits for memory is never resumed. `setting` is the
    name of the limit in the configuration, for log messages.
    """

    def __init__(self, limit: int = sys.maxsize, setting: str = "") -> None:
        self.limit = limit
        #: The budget is tight while `used` exceeds this.
        self.tight = limit // 4
        #: Memory that cannot be evicted is added to this directly; the rest through a `Share`.
        self.used = 0
        self.evictions = 0
        self.setting = setting
        #: Ordered sets: the shares that hold memory, and the callbacks that wait for room.
        self.shares: dict[Share, None] = {}
        self._callbacks: dict[Callable[[], None], None] = {}
        self._urgent = _Line(limit)
        self._pages = _Line(limit - limit // 4)
        self._changed = Signal()
        self._log_at_s = -math.inf

    @property
    def is_tight(self) -> bool:
        """Whether holders should take as little as they can."""
        return self.used > self.tight

    def when_room(self, wake: Callable[[], None]) -> None:
        """Call `wake` once, when the budget is no longer full."""
        if not self._callbacks:
            self._changed.set()
        self._callbacks[wake] = None

    async def turn(self, *, urgent: bool = False) -> AbstractContextManager[None]:
        """Wait until a large response may be built, and return the context in which to build it.

        The size is not known yet, so a fixed amount is set aside during the context. The caller
        must charge the real size to a `Share` before, or soon after, the context ends. An `urgent`
        response may use the whole budget, and any other three quarters of it.
        """
        line = self._urgent if urgent else self._pages
        ticket = trio.Event()
        if not line.waiting and line.has_room(self.used):
            line.building[ticket] = trio.current_time()
        else:
            line.waiting[ticket] = trio.current_time()
            self._changed.set()
            try:
                await ticket.wait()
            except BaseException:
                line.waiting.pop(ticket, None)
                line.building.pop(ticket, None)
                raise
        return self._building(line, ticket)

    def freed(self) -> None:
        """Let waiting work use memory that was given back."""
        if self._callbacks or self._urgent.waiting or self._pages.waiting:
            self._changed.set()

    def exceeded(self) -> None:
        """Start evicting, because a holder that could not wait has gone over the limit."""
        self._changed.set()

    async def run(self) -> None:
        """Admit waiting work and evict stalled holders, until cancelled."""
        check_at_s = 0.0
        while True:
            await self._changed.wait()
            while self._admit():
                if trio.current_time() >= check_at_s:
                    self._evict()
                    check_at_s = trio.current_time() + _CHECK_S
                with trio.move_on_at(check_at_s):
                    await self._changed.wait()

    @contextmanager
    def _building(self, line: _Line, ticket: trio.Event) -> Iterator[None]:
        try:
            yield
        finally:
            line.building.pop(ticket, None)
            self.freed()

    def _admit(self) -> bool:
        """Resume the waiting work for which there is memory now.

        Return True if work is still waiting or the limit is exceeded, so that `run` keeps checking.
        """
        now_s = trio.current_time()
        if self._callbacks and self.used < self.limit:
            for wake in list(islice(self._callbacks, _WAKES)):
                del self._callbacks[wake]
                wake()
            self._changed.set()
        for line in (self._urgent, self._pages):
            line.building = {t: s for t, s in line.building.items() if now_s - s < _BUILD_S}
            while line.waiting and line.has_room(self.used):
                ticket = next(iter(line.waiting))
                del line.waiting[ticket]
                line.building[ticket] = now_s
                ticket.set()
        waiting = self._callbacks or self._urgent.waiting or self._pages.waiting
        return bool(waiting) or self.used > self.limit

    def _evict(self) -> None:
        """Evict stalled holders, and then slow ones, until half of the budget is free."""
        if self.used <= self.limit // 2:
            return
        now_s = trio.current_time()
        since_s = now_s - _STALLED_S
        is_overdue = self._urgent.is_overdue(now_s) or self._pages.is_overdue(now_s)
        late = [
            share
            for share in self.shares
            if share.progress_s <= since_s or (is_overdue and share.began_s <= now_s - _KEPT_S)
        ]
        # Those with the least left to read are spared, so that some slow readers always finish.
        for share in sorted(late, key=lambda share: (share.progress_s > since_s, -share.nbytes)):
            if self.used <= self.limit // 2:
                break
            self.evictions += 1
            share.evict()
            share.close()
        if late and since_s >= self._log_at_s:
            self._log_at_s = since_s + _LOG_S
            logger.warning(
                "%s is used up: dropping connections and replays that made no progress for %g s%s",
                self.setting,
                _STALLED_S,
                ", and slow readers of HTTP responses" if is_overdue else "",
            )


class Share:
    """The part of a budget that one holder uses.

    The budget calls `evict` if it needs the memory and the holder has stalled. That callback must
    make the holder free its memory soon, for example by closing its connection. A holder that
    `gives_way` can also be evicted while it makes progress.
    """

    __slots__ = ("_budget", "_closed", "began_s", "evict", "nbytes", "progress_s")

    def __init__(
        self, budget: Budget, evict: Callable[[], None], *, gives_way: bool = False
    ) -> None:
        self._budget = budget
        self._closed = False
        self.evict = evict
        self.nbytes = 0
        self.progress_s = 0.0
        #: When a holder that gives way began; infinity for any other.
        self.began_s = trio.current_time() if gives_way else math.inf

    def resize(self, nbytes: int) -> None:
        """Set how much memory the holder has."""
        budget = self._budget
        before = self.nbytes
        if self._closed or nbytes == before:
            return
        self.nbytes = nbytes
        budget.used += nbytes - before
        if not before:
            budget.shares[self] = None
            self.progressed()
        elif not nbytes:
            del budget.shares[self]
        if nbytes < before:
            budget.freed()
        elif budget.used > budget.limit >= budget.used - nbytes + before:
            budget.exceeded()

    def progressed(self) -> None:
        """Record that the holder's client has moved `STEP_BYTES`."""
        self.progress_s = trio.current_time()

    def close(self) -> None:
        """Release the holder's memory, and ignore later calls of `resize`."""
        self.resize(0)
        self._closed = True
        self.evict = lambda: None  # The callback refers to the holder.
