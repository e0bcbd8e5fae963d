"""The iterator of deliveries that `Client.consume` yields."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Final, Self

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.consuming.chunk import Choice, Slice
from chronosdb.client.consuming.claims import start_unclaimed
from chronosdb.client.consuming.delivery import Delivery, DeliveryBatch
from chronosdb.client.consuming.settlement import ANNOUNCE_S, Settlement
from chronosdb.client.runtime.threads import loop_clock
from chronosdb.common.arguments import check_count, check_credits, span_ms
from chronosdb.wire.event import Duration
from chronosdb.wire.limits import MAX_CREDITS, MAX_DELAY_MS

#: If the application never awaits, we sleep for `_PAUSE_S` this often, so that its acks are sent.
_PAUSE_EVERY_S: Final = 0.05
_PAUSE_S: Final = 0.001
#: For how long after a `receive` other threads may take events themselves. After a longer job, the
#: event loop must first read what has arrived meanwhile, such as a pause.
_CHOOSE_S: Final = 0.02
#: How long a claim may outlast the timeout of `receive`. Without this, a short timeout would cancel
#: every claim.
_CLAIM_GRACE_S: Final = 1.0


class Subscription:
    """An async iterator of `Delivery` objects, created by `Client.consume`.

    Several tasks may share it; each event goes to one of them.
    """

    def __init__(self, settlement: Settlement, tasks: TaskGroup) -> None:
        self._settlement = settlement
        self._interruptions = settlement.interruptions
        self._membership = settlement.membership
        self._tasks = tasks
        self._inbox = settlement.inbox
        #: Like `anyio.current_time`, which looks for the event loop each time.
        self._now = loop_clock()
        #: When the event loop last ran other tasks during a receive.
        self._yielded_s = 0.0
        self._choose_until_s = -math.inf

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        """Return the next delivery.

        Buffered deliveries are returned without yielding to the event loop. At the limit of unacked
        events (`credits`), this waits until the application acks or nacks some.
        """
        if not (taken := await self._next_slices(1)):
            raise StopAsyncIteration
        return Delivery(taken[0].chunk, taken[0].start, self._settlement)

    async def receive(self, timeout: Duration | None = None) -> Delivery | None:  # noqa: ASYNC109
        """Return the next delivery, or None after `timeout` seconds or once `closed` is true."""
        taken = await self._next_slices(1, anyio.current_time() + check_wait(timeout))
        self._choose_until_s = self._now() + _CHOOSE_S
        return Delivery(taken[0].chunk, taken[0].start, self._settlement) if taken else None

    async def poll(
        self,
        max_events: int = 500,
        *,
        on_ready: Callable[[], object] | None = None,
        reserve: bool = False,
    ) -> DeliveryBatch:
        """Return up to `max_events` deliveries that have already arrived, possibly none.

        This is for applications that run their own event loop, such as Celery's worker. After a
        batch of fewer than `max_events`, `on_ready` is called once, when there may be more or the
        subscription closes. It runs on the client's event loop, so it should only wake the caller.

        With `reserve`, the events are only prefetched: their leases are renewed up to `max_runtime`,
        and a crash uses none of their attempts. Call `Delivery.start` before working on each.
        """
        limit = check_count("max_events", max_events, 1, MAX_CREDITS)
        inbox = self._inbox
        now_s = anyio.current_time()
        if self._interruptions.held:
            self._interruptions.resume()
        if not reserve and inbox.prepare_starts(limit):
            with anyio.move_on_after(ANNOUNCE_S):
                await inbox.changed()
            now_s = anyio.current_time()
        inbox.check()
        granted = taken = [] if inbox.closed else self._take(limit, now_s, reserves=reserve)
        if reserve:
            for part in taken:
                part.chunk.reserved.update(part.indices)
                part.chunk.running.update(part.indices)
                part.chunk.give_up_permits(part.start, part.stop)
        elif not start_unclaimed(taken, now_s):
            granted = await self._settlement.claim_all(taken, now_s + _CLAIM_GRACE_S)
        batch = DeliveryBatch(self._settlement, granted)
        if len(batch) < limit:
            more = bool(taken and (inbox.credits.buffered or inbox.closed))
            if not (reserve or more):
                inbox.prepare_starts(limit)
            inbox.watch(on_ready or (lambda: None), ready=more)
        return batch

    def set_credits(self, credits: int) -> None:  # noqa: A002 - as in `Client.consume`
        """Change the limit of events in flight. Events that have already arrived stay."""
        self._membership.resize(check_credits(credits), self._tasks)

    def close(self) -> None:
        """End the iteration, and return the buffered events to the group.

        Events already received can be settled until the `consume` block ends. This method does not
        block, and may be called from a signal handler or another thread.
        """
        self._inbox.closing.set()

    @property
    def closed(self) -> bool:
        """Whether the subscription yields no more events."""
        return self._inbox.closed

    @property
    def connected(self) -> bool:
        """Whether the subscription is open, and some node can deliver to it now."""
        return not self.closed and self._membership.connected

    def batches(self, max_events: int = 500) -> AsyncIterator[DeliveryBatch]:
        """Iterate over batches of up to `max_events` deliveries, without waiting to fill one.

        Raises:
            InvalidArgument: `max_events` is not a positive int.
        """
        limit = check_count("max_events", max_events, 1, MAX_CREDITS)
        return _Batches(partial(self._next_slices, limit), self._settlement)

    async def _next_slices(self, limit: int, deadline_s: float = math.inf) -> list[Slice]:
        """Wait for up to `limit` deliveries. Return none at the deadline, or once closed."""
        inbox = self._inbox
        if self._interruptions.held:
            self._interruptions.resume()
        while not inbox.closed:
            now_s = self._now()
            if now_s > self._yielded_s + _PAUSE_EVERY_S and self._membership.acks:
                await anyio.sleep(_PAUSE_S)
            elif taken := self._take(limit, now_s):
                if start_unclaimed(taken, now_s):
                    return taken
                if taken := await self._settlement.claim_all(taken, deadline_s + _CLAIM_GRACE_S):
                    return taken
                if anyio.current_time() >= deadline_s:
                    break
            elif deadline_s == math.inf:
                inbox.prepare_starts(limit)
                await inbox.wait()
            elif not await self._wait_until(deadline_s, limit):
                break
            self._yielded_s = anyio.current_time()
        inbox.check()
        return []

    async def _wait_until(self, deadline_s: float, limit: int) -> bool:
        """Wait until there may be events to take, and return False if the deadline comes first."""
        if self._inbox.prepare_starts(limit):
            deadline_s += ANNOUNCE_S
        with anyio.CancelScope(deadline=deadline_s) as scope:
            await self._inbox.wait()
        return not scope.cancelled_caught

    def take(self, limit: int) -> list[Slice]:
        """Remove and return up to `limit` buffered deliveries."""
        return self._take(limit, anyio.current_time())

    def _choose(self, previous: Choice | None) -> Choice | None:
        """Return the next event that another thread may start at once; see `Inbox.choose`."""
        now_s = self._now()
        if now_s >= self._choose_until_s or self._interruptions.held:
            return None
        return self._inbox.choose(previous, now_s)

    def _take_chosen(self, choice: Choice) -> None:
        self._inbox.take_chosen(choice)
        self._membership.return_credits()

    def _take(self, limit: int, now_s: float, *, reserves: bool = False) -> list[Slice]:
        taken = self._inbox.take(limit, now_s, reserves=reserves)
        # If the buffer is now empty, send deferred grants. Otherwise an application that settles
        # nothing further would wait forever.
        self._membership.return_credits()
        return taken


class _Batches:
    # Not an async generator, which callers that stop early would have to close.
    def __init__(self, take: Callable[[], Awaitable[list[Slice]]], settlement: Settlement) -> None:
        self._take = take
        self._settlement = settlement

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> DeliveryBatch:
        if not (taken := await self._take()):
            raise StopAsyncIteration
        return DeliveryBatch(self._settlement, taken)


def settlement_of(subscription: Subscription) -> Settlement:
    """Return the part of a subscription that a worker needs, and that is not public."""
    return subscription._settlement  # noqa: SLF001


def check_wait(timeout: Duration | None) -> float:
    """Validate the timeout of `receive` and return it in seconds, or raise InvalidArgument."""
    return math.inf if timeout is None else span_ms("timeout", timeout, MAX_DELAY_MS) / 1000
