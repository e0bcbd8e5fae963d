"""Acks that the application does not wait for. They are retried until the subscription ends."""

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Final

import anyio

from chronosdb.client.consuming.attachment import Attachment, Source
from chronosdb.client.consuming.runs import Run, merged
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import messages as m

logger = logging.getLogger(__name__)

_RETRY_S: Final = 0.2


class BackgroundAcks:
    """The unconfirmed acks of one subscription. An ack that is lost causes a redelivery."""

    def __init__(self, attached: Callable[[int], Attachment | None]) -> None:
        #: Returns the subscription on a partition's leader, if there is one.
        self._attached = attached
        self._sent: dict[ResponseFuture, tuple[Source, list[Run]]] = {}
        self._unsent: defaultdict[Source, list[Run]] = defaultdict(list)
        #: For a group that keeps a history: the times of those acks' attempts.
        self._sent_timings: dict[ResponseFuture, bytearray] = {}
        self._unsent_timings: dict[Source, bytearray] = {}
        self._postponed = Signal()
        self._answered = Signal()

    def __bool__(self) -> bool:
        """Tell whether any ack is unconfirmed."""
        return bool(self._sent or self._unsent)

    def add(self, source: Source, run: Run, timings: bytes = b"") -> None:
        """Send the ack of a range of events, now or when its partition has a leader again."""
        attachment = self._attached(source.partition)
        if attachment is None:
            self._postpone(source, [run], timings)
            return
        reply = attachment.ack_in_background(source, run)
        if timings:
            attachment.add_timings(reply, timings)
            self._sent_timings.setdefault(reply, bytearray()).extend(timings)
        if (sent := self._sent.get(reply)) is not None:
            sent[1].append(run)
        else:
            self._sent[reply] = source, [run]
            reply.then(partial(self._on_response, reply))

    def unconfirmed(self, source: Source) -> list[Run]:
        """Return the events of `source` whose background ack no node has confirmed yet."""
        sent = [run for of, runs in self._sent.values() if of == source for run in runs]
        return sent + self._unsent.get(source, [])

    async def run(self) -> None:
        """Retry the acks that could not be sent, until cancelled."""
        while True:
            if not self._unsent:
                await self._postponed.wait()
            await anyio.sleep(_RETRY_S)
            for source in [one for one in self._unsent if self._attached(one.partition)]:
                for run in merged(self._unsent.pop(source)):
                    self.add(source, run, bytes(self._unsent_timings.pop(source, b"")))

    async def flush(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds for all acks to be confirmed."""
        # A node may delay background acks. Repeat one per partition as an ordinary ack, which makes
        # the partition commit the earlier ones at once too.
        for source, runs in dict(self._sent.values()).items():
            if (attachment := self._attached(source.partition)) is not None:
                attachment.ack(source, runs[-1:])
        with anyio.move_on_after(timeout_s):
            while self:
                await self._answered.wait()
            return
        logger.warning("acks were not confirmed within %g s; events may be redelivered", timeout_s)

    def _postpone(self, source: Source, runs: list[Run], timings: bytes | bytearray) -> None:
        """Keep acks that could not be delivered for `run` to retry."""
        self._unsent[source] += runs
        if timings:
            self._unsent_timings.setdefault(source, bytearray()).extend(timings)
        self._postponed.fire()

    def _on_response(self, reply: ResponseFuture, response: m.Answer) -> None:
        source, runs = self._sent.pop(reply)
        timings = self._sent_timings.pop(reply, b"")
        if isinstance(response, m.Failed):
            if response.retryable:
                self._postpone(source, runs, timings)
            else:
                logger.warning("an ack failed, so events may be redelivered: %r", response.message)
        self._answered.fire()
