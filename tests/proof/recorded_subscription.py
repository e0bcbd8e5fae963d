"""A subscription that records deliveries, acks, nacks and extensions in a history."""

from collections.abc import AsyncIterator, Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, overload

from chronosdb.client import Delivery, DeliveryBatch, Subscription
from tests.proof.history import content_of

if TYPE_CHECKING:
    from tests.proof.recorded import Recorded


class RecordedSubscription:
    """The iterator of deliveries or batches that `Recorded.consume` provides."""

    def __init__(
        self, db: Recorded, inner: Subscription, topic: str, group: str, member: str
    ) -> None:
        self._db = db
        self._inner = inner
        self._place = {"topic": topic, "group": group}
        self._member = member
        self._record_returns()

    def _record_returns(self) -> None:
        """Record the events that the client returns unread, which no public call shows."""
        inbox = self._inner._inbox

        def saw(chunk, indices):
            if positions := [chunk.positions[index] for index in indices]:
                seen = {**self._place, "partition": chunk.partition, "position": positions}
                self._db.recorder.saw("returned", seen, self._member)

        class RecordedInbox(type(inbox)):
            __slots__ = ()

            def release(self, chunk, indices, cause):
                if cause == "unstarted":
                    saw(chunk, indices := list(indices))
                super().release(chunk, indices, cause)

            def _release_from(self, chunk, start):
                saw(chunk, range(start, chunk.end))
                super()._release_from(chunk, start)

        inbox.__class__ = RecordedInbox

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> RecordedDelivery:
        inner = await anext(self._inner)
        self.saw((inner,))
        return RecordedDelivery(self, inner)

    def batches(self, max_events: int = 500) -> AsyncIterator[RecordedBatch]:
        return _Batches(self, self._inner.batches(max_events))

    async def settle(self, f: str, inner: Delivery | DeliveryBatch, **more: Any) -> None:
        """Perform and record an ack, nack or extend."""
        deliveries = [inner] if isinstance(inner, Delivery) else list(inner)
        args = {**self._place, **_leases(deliveries), **more}
        if f == "nack":
            self.note("gave up", deliveries)
        work = _work(f, inner, more)
        try:
            await self._db.ask(
                f, args, work, lambda _: {}, proc=self._member, events=len(deliveries)
            )
        except BaseException:
            if f == "ack":  # The client has stopped trying, and has told its caller so.
                self.note("gave up", deliveries)
            raise

    def note(self, what: str, deliveries: Sequence[Delivery]) -> None:
        """Record what the member does with some deliveries."""
        self._db.recorder.saw(what, {**self._place, **_leases(deliveries)}, self._member)

    def saw(self, deliveries: Sequence[Delivery]) -> None:
        """Record received deliveries."""
        columns: dict[str, Any] = {
            "partition": [d.partition for d in deliveries],
            "position": [d.position for d in deliveries],
            "offset": [d.offset for d in deliveries],
            "attempt": [d.attempt for d in deliveries],
            "id": [d.message_id for d in deliveries],
            "due": [d.schedule_ts for d in deliveries],
            "content": [content_of(d.key, d.meta, d.payload) for d in deliveries],
            "key": [d.key and d.key.hex() for d in deliveries],
            "sent_ms": [d.schedule_ts + d.lateness_ms for d in deliveries],
        }
        self._db.recorder.saw("deliver", {**self._place, **columns}, self._member)


class RecordedDelivery:
    """A wrapper of the delivery `event` that records how it is settled."""

    __slots__ = ("_subscription", "event")

    def __init__(self, subscription: RecordedSubscription, event: Delivery) -> None:
        self._subscription = subscription
        self.event = event

    async def ack(self) -> None:
        await self._subscription.settle("ack", self.event)

    async def nack(self, delay: float | None = None, reason: str = "") -> None:
        await self._subscription.settle("nack", self.event, delay=delay, reason=reason)

    async def extend(self, seconds: float) -> None:
        await self._subscription.settle("extend", self.event, seconds=seconds)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            await self.ack()
        elif isinstance(error, Exception):
            await self.nack(reason=str(error))


class RecordedBatch(Sequence[RecordedDelivery]):
    """A batch of deliveries that records how it is settled."""

    def __init__(
        self, subscription: RecordedSubscription, inner: DeliveryBatch, events: Sequence[Delivery]
    ) -> None:
        self._subscription = subscription
        self._inner = inner
        self._events = events

    async def ack(self) -> None:
        await self._subscription.settle("ack", self._inner)

    async def nack(self, delay: float | None = None, reason: str = "") -> None:
        await self._subscription.settle("nack", self._inner, delay=delay, reason=reason)

    def begin_job(self) -> None:
        """Have the leases renewed until the events are settled, as a worker does."""
        for event in self._events:
            event.keep_alive()
        self._subscription.note("job", self._events)

    def __len__(self) -> int:
        return len(self._events)

    @overload
    def __getitem__(self, index: int) -> RecordedDelivery: ...
    @overload
    def __getitem__(self, index: slice) -> RecordedBatch: ...
    def __getitem__(self, index: int | slice) -> RecordedDelivery | RecordedBatch:
        if isinstance(index, slice):
            return RecordedBatch(self._subscription, self._inner[index], self._events[index])
        return RecordedDelivery(self._subscription, self._events[index])

    def __iter__(self) -> Iterator[RecordedDelivery]:
        for event in self._events:
            yield RecordedDelivery(self._subscription, event)


class _Batches:
    def __init__(
        self, subscription: RecordedSubscription, inner: AsyncIterator[DeliveryBatch]
    ) -> None:
        self._subscription = subscription
        self._inner = inner

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> RecordedBatch:
        batch = await anext(self._inner)
        deliveries = list(batch)
        self._subscription.saw(deliveries)
        return RecordedBatch(self._subscription, batch, deliveries)


async def _work(f: str, inner: Delivery | DeliveryBatch, more: dict[str, Any]) -> None:
    if f == "ack":
        await inner.ack()
    elif f == "nack":
        await inner.nack(**more)
    else:
        assert isinstance(inner, Delivery), "a batch cannot be extended"
        await inner.extend(**more)


def _leases(deliveries: Sequence[Delivery]) -> dict[str, Any]:
    return {
        "partition": [d.partition for d in deliveries],
        "position": [d.position for d in deliveries],
        "attempt": [d.attempt for d in deliveries],
    }
