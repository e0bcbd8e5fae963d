"""Batched publishing of a JSON Lines stream, with handling of rejected lines."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from io import BufferedIOBase
from typing import Final

import anyio.to_thread

from chronosdb.client.cli.exits import Exit, Failure, outcome
from chronosdb.client.cli.jsonl import LineSplitter, NumberedLine, parse_line
from chronosdb.client.cli.output import Advance, counted
from chronosdb.client.publishing.columns import columns_of
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.outcomes import PublishMany, taken_ids
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire.errors import Conflict, InvalidArgument
from chronosdb.wire.event import Event

#: Bytes per read. The lines of one read are published as one batch.
_CHUNK_BYTES: Final = 1024 * 1024

NumberedEvent = tuple[int, Event]


@dataclass(slots=True)
class BulkCounters:
    """Counts of published events, the duplicates among them, and skipped lines."""

    published: int = 0
    duplicates: int = 0
    skipped: int = 0


class BulkPublisher:
    """A publisher that sends JSON lines in input order.

    If `on_bad_line` is set, each rejected line is reported to it and skipped. Otherwise the first
    rejected line raises a `Failure` with its line number.
    """

    def __init__(
        self,
        publish: PublishMany,
        on_bad_line: Callable[[str], None] | None,
        seams: Seams,
        *,
        partitions: int,
    ) -> None:
        self.counters = BulkCounters()
        self._publish = publish
        self._on_bad_line = on_bad_line
        self._seams = seams
        self._partitions = partitions
        self._ids = IdGenerator(seams)
        #: Skipped lines by number, buffered so that they can be reported in input order.
        self._skipped: dict[int, Exception] = {}

    async def publish(self, source: BufferedIOBase, advance: Advance) -> None:
        """Publish every line of `source` as it arrives, without waiting for the end of input.

        Raises:
            Failure: a line was rejected and skipping is off.
            ChronosError: the node is unavailable.
        """
        splitter = LineSplitter()
        while chunk := await anyio.to_thread.run_sync(
            source.read1, _CHUNK_BYTES, abandon_on_cancel=True
        ):
            await self._publish_lines(_feed(splitter, chunk))
            advance(len(chunk), counted(self.counters.published, "event"))
        await self._publish_lines(splitter.rest())

    async def _publish_lines(self, lines: Sequence[NumberedLine]) -> None:
        try:
            await self._publish_good(lines)
        finally:
            for number, error in sorted(self._skipped.items()):
                assert self._on_bad_line is not None
                self._on_bad_line(f"line {number}: {error}; skipped")
            self._skipped.clear()

    async def _publish_good(self, lines: Sequence[NumberedLine]) -> None:
        batch: list[NumberedEvent] = []
        for number, line in lines:
            if not line.strip():
                continue
            try:
                batch.append((number, self._event(line)))
            except ValueError as error:
                if self._on_bad_line is None:
                    await self._send(batch)
                self._reject(number, error)
        await self._send(batch)

    def _event(self, line: bytes) -> Event:
        event = parse_line(line, self._seams.now_ms)
        # Assign an id now, so that `_send` can resend the event without storing it twice.
        return event if event.message_id else event.named(self._ids.take(1)[0])

    async def _send(self, batch: Sequence[NumberedEvent], *, again: bool = False) -> None:
        """Publish a batch of input lines. If it is rejected, split it to find the bad lines.

        `again` is True if an earlier attempt may have stored part of the batch. Duplicates are then
        expected, and are not counted in the statistics.
        """
        if not batch:
            return
        events = [event for _, event in batch]
        try:
            results = await self._publish(events)
        except (Conflict, InvalidArgument) as error:
            if len(batch) == 1:
                self._reject(batch[0][0], error)
                return
            # Without skipping, bisect to stop exactly at the first rejected line.
            taken = taken_ids(error, events) if self._on_bad_line else {}
            for number, event in batch:
                if event.message_id in taken:
                    self._reject(number, taken[event.message_id])
            rest = [(number, event) for number, event in batch if event.message_id not in taken]
            middle = len(rest) // 2
            again = again or self._frames(events) > 1
            await self._send(rest[:middle], again=again)
            await self._send(rest[middle:], again=again)
            return
        self.counters.published += len(results)
        self.counters.duplicates += 0 if again else sum(result.duplicate for result in results)

    def _frames(self, events: Sequence[Event]) -> int:
        """Count the publish requests needed to send `events`. Each request is stored atomically."""
        columns = columns_of(events, self._ids)
        groups = columns.by_partition(self._partitions).values()
        return sum(1 for group in groups for _ in columns.cut(group))

    def _reject(self, number: int, error: Exception) -> None:
        if self._on_bad_line is None:
            raise _bad_line(f"line {number}: {error}", error)
        self.counters.skipped += 1
        self._skipped[number] = error


def _feed(splitter: LineSplitter, chunk: bytes) -> list[NumberedLine]:
    try:
        return splitter.feed(chunk)
    except ValueError as error:
        raise Failure(str(error)) from None


def _bad_line(message: str, error: Exception) -> Failure:
    code = outcome(error)[0] if isinstance(error, Conflict) else Exit.ERROR
    return Failure(
        f"{message}; fix the line and rerun (lines with an id are not stored twice)", code
    )
