"""The blocking versions of subscriptions, deliveries and batches."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from types import TracebackType
from typing import Any, Self, overload

import anyio.lowlevel

from chronosdb.client.consuming.delivery import Delivery, DeliveryBatch
from chronosdb.client.consuming.outcomes import ending
from chronosdb.client.consuming.subscription import Subscription, check_wait, settlement_of
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.sync.transaction import blocking_transaction
from chronosdb.client.transaction import Transaction
from chronosdb.common.json_payload import progress_json
from chronosdb.wire.choices import ReleaseReason, ReportedEnding
from chronosdb.wire.errors import ConnectionLost
from chronosdb.wire.event import Duration, MetaValue
from chronosdb.wire.messages import ErrorTrace


class SyncDelivery:
    """The blocking version of `Delivery`. `with event:` acks on success and nacks on error."""

    __slots__ = ("_bridge", "_delivery")

    def __init__(self, bridge: Bridge, delivery: Delivery) -> None:
        self._bridge = bridge
        self._delivery = delivery

    @property
    def message_id(self) -> str:
        """The id that the event was published with."""
        return self._delivery.message_id

    @property
    def payload(self) -> bytes:
        """The event's body."""
        return self._delivery.payload

    @property
    def meta(self) -> dict[str, MetaValue]:
        """The event's headers. Malformed headers appear as raw bytes under "undecodable"."""
        return self._delivery.meta

    @property
    def key(self) -> bytes | None:
        """The routing key, or None."""
        return self._delivery.key

    @property
    def schedule_ts(self) -> int:
        """The due time in epoch ms."""
        return self._delivery.schedule_ts

    @property
    def expires_ts(self) -> int | None:
        """The expiry time in epoch ms, or None if the event never expires."""
        return self._delivery.expires_ts

    @property
    def published_ts(self) -> int:
        """The time at which the leader stored the event, in epoch ms."""
        return self._delivery.published_ts

    @property
    def partition(self) -> int:
        """The partition that stores the event."""
        return self._delivery.partition

    @property
    def offset(self) -> int:
        """The event's index in its partition's publish order."""
        return self._delivery.offset

    @property
    def position(self) -> int:
        """The event's index in its partition's delivery order."""
        return self._delivery.position

    @property
    def since_ms(self) -> int:
        """When the group was created or last reset, in epoch ms. A reset repeats positions."""
        return self._delivery.since_ms

    @property
    def generation(self) -> int:
        """A token that changes whenever positions repeat. Compare it only for equality."""
        return self._delivery.generation

    @property
    def attempt(self) -> int:
        """The number of this delivery attempt within the group, starting at 1."""
        return self._delivery.attempt

    @property
    def lateness_ms(self) -> int:
        """Milliseconds from the event's due time until the leader sent this delivery."""
        return self._delivery.lateness_ms

    @property
    def settled(self) -> bool:
        """Whether this delivery was acked, nacked, released or dead-lettered."""
        return self._delivery.settled

    @property
    def stop_requested(self) -> bool:
        """Whether this attempt was asked to stop; see `Delivery.stop_requested`."""
        return self._delivery.stop_requested

    @property
    def is_stopping(self) -> bool:
        """As `stop_requested`, but reading it has no effect; see `Delivery.is_stopping`."""
        return self._delivery.is_stopping

    @property
    def has_seen_stop(self) -> bool:
        """Whether the handler has learnt of a request to stop; see `Delivery.has_seen_stop`."""
        return self._delivery.has_seen_stop

    def wait_for_stop(self, timeout: Duration | None = None) -> bool:
        """Wait until `stop_requested` is true, or for `timeout` seconds. Return its value."""
        return self._bridge.call(partial(self._delivery.wait_for_stop, timeout))

    def json(self) -> Any:
        """Decode the payload as JSON; raise ValueError if it is not JSON."""
        return self._delivery.json()

    def start(self, *, ack: bool = False, will_report: bool = False) -> bool:
        """Begin the work on a reserved event, and return whether to go on; see `Delivery.start`."""
        started = not ack and self._delivery._start_locally()  # noqa: SLF001 - not public
        return started or self._bridge.call(
            partial(self._delivery.start, ack=ack, will_report=will_report)
        )

    def ack(self) -> None:
        """Acknowledge the event and wait until the ack is durable; see `Delivery.ack`."""
        self._bridge.call(self._delivery.ack)

    def ack_nowait(self) -> None:
        """Acknowledge the event without waiting for the node; see `Delivery.ack_nowait`."""
        _ack_nowait(self._bridge, [self._delivery])

    def ack_early(self, *, will_report: bool = True) -> None:
        """Acknowledge the event of a job that has not ended; see `Delivery.ack_early`."""
        self._ack_with(partial(self._delivery.ack_early, will_report=will_report))

    @property
    def can_report(self) -> bool:
        """Always true: every supported node takes `report`."""
        return self._delivery.can_report

    @property
    def has_history(self) -> bool:
        """Whether the group has the setting `history`; see `Delivery.has_history`."""
        return self._delivery.has_history

    def report(
        self,
        ended_as: ReportedEnding,
        reason: str = "",
        *,
        error: BaseException | ErrorTrace | None = None,
        result: object = None,
    ) -> None:
        """Acknowledge the event, and record how its job has ended; see `Delivery.report`."""
        how = ending(ended_as, reason, error, result)
        self._ack_with(partial(self._delivery._report, how))  # noqa: SLF001 - not public

    def _ack_with(self, report: Callable[[], None]) -> None:
        if self._bridge.can_defer:
            self._bridge.defer(report)
            self._delivery._note_acked()  # noqa: SLF001 - not public
        else:
            _on_loop(self._bridge, report)

    def progress(self, value: object) -> None:
        """Show a value in the event's story while its job runs; see `Delivery.progress`."""
        update = partial(self._delivery._set_progress, progress_json(value))  # noqa: SLF001 - not public
        if self._bridge.can_defer:
            self._bridge.defer(update)
        else:
            _on_loop(self._bridge, update)

    def release(self, reason: ReleaseReason = "interrupted") -> None:
        """Return the event to the group without counting a failure; see `Delivery.release`."""
        _on_loop(self._bridge, partial(self._delivery.release, reason))

    def dead_letter(
        self, reason: str = "", *, error: BaseException | ErrorTrace | None = None
    ) -> None:
        """Move the event to the dead-letter topic; see `Delivery.dead_letter`."""
        self._bridge.call(partial(self._delivery.dead_letter, reason, error=error))

    def nack(
        self,
        delay: Duration | None = None,
        reason: str = "",
        *,
        counts: bool = True,
        error: BaseException | None = None,
    ) -> None:
        """Request redelivery after `delay` seconds or the group's backoff; see `Delivery.nack`."""
        self._bridge.call(partial(self._delivery.nack, delay, reason, counts=counts, error=error))

    def extend(self, seconds: Duration) -> None:
        """Extend the ack deadline to `seconds` from now; see `Delivery.extend`."""
        self._bridge.call(partial(self._delivery.extend, seconds))

    def transaction(self) -> AbstractContextManager[Transaction]:
        """Commit the ack together with effects, in a `with` block; see `Delivery.transaction`."""
        return blocking_transaction(self._bridge, self._delivery.transaction())

    def allow_move(self) -> bool:
        """Let a reserved event go to another member until it starts; see `Delivery.allow_move`."""
        return self._delivery.allow_move()

    def pin(self) -> bool:
        """Keep a reserved event here as if it had started; see `Delivery.pin`."""
        return self._delivery.pin()

    def keep_alive(self) -> None:
        """Renew the lease until the event is settled, up to `max_runtime`."""
        self._delivery.keep_alive()

    def __enter__(self) -> Self:
        self.keep_alive()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            self._bridge.call(partial(self._delivery.__aexit__, kind, error, traceback))
        except ConnectionLost:
            # The client was closed or forked. Do not mask the block's own exception.
            if error is None:
                raise

    def __repr__(self) -> str:
        return f"Sync{self._delivery!r}"


class SyncBatch:
    """The blocking version of `DeliveryBatch`: events that can be acked or nacked together."""

    def __init__(self, bridge: Bridge, batch: DeliveryBatch) -> None:
        self._bridge = bridge
        self._batch = batch

    def __len__(self) -> int:
        return len(self._batch)

    def __iter__(self) -> Iterator[SyncDelivery]:
        return (SyncDelivery(self._bridge, delivery) for delivery in self._batch)

    @overload
    def __getitem__(self, index: int) -> SyncDelivery: ...
    @overload
    def __getitem__(self, index: slice) -> SyncBatch: ...
    def __getitem__(self, index: int | slice) -> SyncDelivery | SyncBatch:
        if isinstance(index, slice):
            return SyncBatch(self._bridge, self._batch[index])
        return SyncDelivery(self._bridge, self._batch[index])

    def ack(self) -> None:
        """Acknowledge the whole batch; see `DeliveryBatch.ack`."""
        self._bridge.call(self._batch.ack)

    def nack(
        self,
        delay: Duration | None = None,
        reason: str = "",
        *,
        counts: bool = True,
        error: BaseException | None = None,
    ) -> None:
        """Request redelivery of the whole batch; see `DeliveryBatch.nack`."""
        self._bridge.call(partial(self._batch.nack, delay, reason, counts=counts, error=error))

    def transaction(self) -> AbstractContextManager[Transaction]:
        """Commit the batch's ack together with effects; see `DeliveryBatch.transaction`."""
        return blocking_transaction(self._bridge, self._batch.transaction())

    def by_partition(self) -> list[SyncBatch]:
        """Split the batch into one batch per partition."""
        return [SyncBatch(self._bridge, part) for part in self._batch.by_partition()]


class SyncSubscription:
    """A blocking iterator of deliveries. Threads may share it; each event goes to one thread."""

    def __init__(self, bridge: Bridge, subscription: Subscription) -> None:
        self._bridge = bridge
        self._subscription = subscription

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> SyncDelivery:
        # Take one at a time, so that a thread that stops iterating strands no deliveries. The async
        # client still prefetches.
        delivery = self.receive()
        if delivery is None:
            raise StopIteration
        return delivery

    def receive(self, timeout: Duration | None = None) -> SyncDelivery | None:
        """Return the next delivery, or None after `timeout` seconds or once `closed` is true."""
        events = self._subscription
        if self._bridge.can_defer:
            check_wait(timeout)
            if choice := self._bridge.decide(events._choose, events._take_chosen):  # noqa: SLF001 - not public
                chosen = Delivery(choice.chunk, choice.index, settlement_of(events))
                return SyncDelivery(self._bridge, chosen)
        delivery = self._bridge.call(partial(events.receive, timeout))
        return None if delivery is None else SyncDelivery(self._bridge, delivery)

    def poll(
        self,
        max_events: int = 500,
        *,
        on_ready: Callable[[], object] | None = None,
        reserve: bool = False,
    ) -> SyncBatch:
        """Return the deliveries that have already arrived; see `Subscription.poll`."""
        poll = partial(self._subscription.poll, max_events, on_ready=on_ready, reserve=reserve)
        return SyncBatch(self._bridge, self._bridge.call(poll))

    def ack_nowait(self, events: Iterable[SyncDelivery]) -> None:
        """Acknowledge several events, for the cost of one `SyncDelivery.ack_nowait`."""
        deliveries = [event._delivery for event in events]  # noqa: SLF001 - not public
        _ack_nowait(self._bridge, deliveries)

    def set_credits(self, credits: int) -> None:  # noqa: A002 - as in `Client.consume`
        """Change the limit of events in flight; see `Subscription.set_credits`."""
        _on_loop(self._bridge, partial(self._subscription.set_credits, credits))

    def close(self) -> None:
        """End the iteration. Safe in signal handlers and any thread; see `Subscription.close`."""
        self._subscription.close()

    @property
    def closed(self) -> bool:
        """Whether the subscription yields no more events."""
        return self._subscription.closed

    def batches(self, max_events: int = 500) -> Iterator[SyncBatch]:
        """Iterate over batches of up to `max_events` deliveries, without waiting to fill one."""
        batches = self._subscription.batches(max_events)

        async def following() -> DeliveryBatch | None:
            return await anext(batches, None)

        while (batch := self._bridge.call(following)) is not None:
            yield SyncBatch(self._bridge, batch)


def _ack_nowait(bridge: Bridge, deliveries: list[Delivery]) -> None:
    def ack() -> None:
        for delivery in deliveries:
            delivery.ack_nowait()

    if not bridge.can_defer or any(map(Delivery._is_cut_short, deliveries)):  # noqa: SLF001 - not public
        _on_loop(bridge, ack)
        return
    bridge.defer(ack)
    for delivery in deliveries:
        delivery._note_acked()  # noqa: SLF001 - likewise


def _on_loop(bridge: Bridge, function: Callable[[], None]) -> None:
    async def call() -> None:
        function()
        # Let the writer send what that has queued. Under eventlet, the loop stops with the return.
        await anyio.lowlevel.checkpoint()

    bridge.call(call)
