"""Tells the nodes how one subscription's attempts have ended, and when they ran."""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from chronosdb.client.consuming.attachment import SubscriptionOptions
from chronosdb.client.consuming.chunk import SETTLED, Chunk, Slice
from chronosdb.client.consuming.membership import Membership
from chronosdb.client.consuming.outcomes import Ending
from chronosdb.client.consuming.reports import Origin, Reports
from chronosdb.client.consuming.running import RunningJobs
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Timeout
from chronosdb.wire.messages.reports import TIMING


class Reporting(NamedTuple):
    """The reports of one subscription. An ack carries its times itself; see `timings`."""

    reports: Reports
    running: RunningJobs
    origin: Origin
    membership: Membership
    #: The events whose reports ack them, and are not confirmed yet.
    finishing: set[Slice]

    @classmethod
    def of(
        cls,
        reports: Reports,
        running: RunningJobs,
        client: str,
        options: SubscriptionOptions,
        membership: Membership,
    ) -> Reporting:
        """Return the reporting of a subscription, whose client has the name `client`."""
        worker = m.Reporter(client, options.member, options.host_label, options.pid)
        return cls(
            reports, running, Origin(options.topic, options.group, worker), membership, set()
        )

    async def leave(self, error: BaseException | None) -> None:
        """Wait for the reports that ack events, and then call `Membership.leave`."""
        try:
            if self.finishing:
                await self.reports.flush(self.origin)
        finally:
            await self.membership.leave(error)

    async def await_finishing(self, slices: Sequence[Slice]) -> None:
        """Wait for the reports of some events, so that no ack overtakes them. Raises Timeout."""
        await self.reports.flush(self.origin)
        if any(part.chunk.reporting.intersection(part.indices) for part in slices):
            raise Timeout("no node has confirmed the reports of these events; they are sent again")

    def finish(
        self, event: Slice, ending: Ending, now_s: float, settle: Callable[[], None]
    ) -> None:
        """Report how a job has ended, which acks it, and then call `settle`.

        Until then the event keeps its lease, so that a new leader does not take it for acked.
        """
        chunk = event.chunk
        index = event.start
        attempt = _reported(chunk, index, ending, now_s)
        chunk.reserved.discard(index)
        for indices in chunk.running, chunk.acked, chunk.reporting:
            indices.add(index)
        self.finishing.add(event)

        def then() -> None:
            self.finishing.discard(event)
            chunk.reporting.discard(index)
            settle()

        self.reports.add(self.origin, chunk.source, attempt, then)

    def after_ack(self, event: Slice, ending: Ending, now_s: float) -> None:
        """Report how a job has ended whose event is acked already."""
        attempt = replace(_reported(event.chunk, event.start, ending, now_s), was_acked=True)
        self.reports.add(self.origin, event.chunk.source, attempt)

    def note(self, slices: Iterable[Slice], ended_as: str, now_s: float) -> None:
        """Report the times of unsettled attempts that end without an `Ack`, if they are wanted."""
        for part in slices:
            chunk = part.chunk
            for index in part.indices if chunk.attachment.keeps_history else ():
                if chunk.marks[index] != SETTLED and index not in chunk.reserved:
                    attempt = _reported(chunk, index, Ending(ended_as), now_s)
                    self.reports.add(self.origin, chunk.source, attempt)


def timings(part: Slice, now_s: float) -> bytes:
    """Return the rows of `Ack.timings` for the unsettled events of a slice."""
    chunk = part.chunk
    return b"".join(
        [
            TIMING.pack(chunk.positions[index], chunk.attempts[index], *times)
            for index in part.indices
            if chunk.marks[index] != SETTLED and (times := chunk.times(index, now_s))
        ]
    )


def _reported(chunk: Chunk, index: int, ending: Ending, now_s: float) -> m.Reported:
    event = chunk.positions[index], chunk.attempts[index], ending.ended_as
    started_ms, duration_ms = chunk.times(index, now_s) or (0, None)
    return m.Reported(
        *event,
        started_ms,
        duration_ms,
        ending.reason,
        ending.error,
        was_acked=ending.ended_as == "running",
        result_json=ending.result_json,
    )
