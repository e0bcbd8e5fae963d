"""Tells the nodes how one subscription's attempts have ended, and when they ran."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from chronosdb.client.consuming.attachment import SubscriptionOptions
from chronosdb.client.consuming.chunk import SETTLED, Chunk, Slice
from chronosdb.client.consuming.membership import Membership
from chronosdb.client.consuming.outcomes import Ending
from chronosdb.client.consuming.reports import Origin, Reports
from chronosdb.wire import messages as m
from chronosdb.wire.messages.reports import TIMING


class Reporting(NamedTuple):
    """The reports of one subscription. An ack carries its times itself; see `timings`."""

    reports: Reports
    origin: Origin
    membership: Membership

    @classmethod
    def of(
        cls, reports: Reports, client: str, options: SubscriptionOptions, membership: Membership
    ) -> Reporting:
        """Return the reporting of a subscription, whose client has the name `client`."""
        worker = m.Reporter(client, options.member, options.host_label, options.pid)
        return cls(reports, Origin(options.topic, options.group, worker), membership)

    async def leave(self, error: BaseException | None) -> None:
        """Wait for the reports that acks wait for, and then call `Membership.leave`."""
        try:
            if self.membership.resumer.acking:
                await self.reports.flush(self.origin)
        finally:
            await self.membership.leave(error)

    def finish(self, event: Slice, ending: Ending, now_s: float, *, acks: bool) -> None:
        """Report an outcome. With `acks`, the ack follows it, so that no story lacks the outcome."""
        chunk = event.chunk
        attempt = _reported(chunk, event.start, ending, now_s)
        if not acks:
            self.reports.add(self.origin, chunk.source, attempt)
            return
        acking = self.membership.resumer.acking
        acking[call := object()] = (event,)

        def ack() -> None:
            del acking[call]
            self.membership.acks.add(chunk.source, (attempt.position, attempt.position + 1))

        self.reports.add(self.origin, chunk.source, attempt, ack)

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
    return m.Reported(*event, started_ms, duration_ms, ending.reason, ending.error)
