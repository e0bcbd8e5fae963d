"""Recording deliveries from the wire, independently of node and client state."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import final

from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.frames import FrameDecoder
from chronosdb.wire.limits import MAX_FRAME_BYTES


@dataclass(frozen=True, slots=True)
class Delivered:
    """One delivery of one event, as the node put it on the wire."""

    topic: str
    group: str
    partition: int
    offset: int
    #: 1 for the first delivery; higher after a nack or an ack timeout.
    attempt: int
    message_id: str
    key: bytes | None
    payload: bytes
    #: When it was due, epoch ms.
    schedule_ts: int
    #: The node's wall-clock time when it sent the delivery, epoch ms.
    sent_ms: int

    @property
    def lateness_ms(self) -> int:
        """The delay from due time to sending; negative if the delivery was early."""
        return self.sent_ms - self.schedule_ts


@final
class DeliveryRecorder:
    """Decodes the traffic of one connection and reports each delivery."""

    def __init__(self, now_ms: Callable[[], int], on_delivery: Callable[[Delivered], None]) -> None:
        self._now_ms = now_ms
        self._on_delivery = on_delivery
        self._from_client = FrameDecoder(MAX_FRAME_BYTES)
        self._from_node = FrameDecoder(MAX_FRAME_BYTES)
        #: The connection's subscribe requests, by subscription number.
        self._subscriptions: dict[int, m.Subscribe] = {}

    def client_sent(self, data: bytes) -> None:
        """Decode bytes that the client sent, and remember the subscriptions that they open."""
        self._from_client.feed(data)
        while (body := self._from_client.next_frame()) is not None:
            message = m.decode_from_client(body)
            if isinstance(message, m.Subscribe):
                self._subscriptions[message.subscription] = message

    def node_sent(self, data: bytes) -> None:
        """Decode bytes that the node sent, and pass each delivered event to the callback."""
        self._from_node.feed(data)
        while (body := self._from_node.next_frame()) is not None:
            message = m.decode_from_server(body)
            if isinstance(message, m.Deliver):
                self._note(message)

    def _note(self, frame: m.Deliver) -> None:
        subscription = self._subscriptions[frame.subscription]
        batch = EventBatch(frame.batch)
        sent_ms = self._now_ms()
        offsets = frame.offsets.cast("q")
        attempts = frame.attempts.cast("H")
        for i in range(batch.count):
            self._on_delivery(
                Delivered(
                    topic=subscription.topic,
                    group=subscription.group,
                    partition=frame.partition,
                    offset=offsets[i],
                    attempt=attempts[i],
                    message_id=batch.message_id(i).decode(),
                    key=batch.key(i),
                    payload=bytes(batch.payload(i)),
                    schedule_ts=batch.due[i],
                    sent_ms=sent_ms,
                )
            )
