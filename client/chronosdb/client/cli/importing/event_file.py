"""Reading of an event file or pipe in batches, off the event loop."""

import os
import stat
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from io import BufferedIOBase
from typing import Final

import anyio.to_thread

from chronosdb.client.cli.exits import Failure
from chronosdb.client.cli.importing.fields import parse_event
from chronosdb.client.cli.importing.formats import read_records
from chronosdb.client.cli.importing.options import ReadOptions
from chronosdb.client.cli.importing.text import Record, UnreadableInput
from chronosdb.client.cli.output import Advance, Output
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire.event import Event

#: Bytes per read. The events of one read are published together.
_CHUNK_BYTES: Final = 512 * 1024
_MAX_WARNINGS: Final = 20


@dataclass(slots=True)
class Batch:
    """The parsed records of one read."""

    events: list[tuple[Record, Event]] = field(default_factory=list)
    #: The invalid records, each with its error message.
    invalid: list[tuple[Record, str]] = field(default_factory=list)
    #: The number of exported events that were left out because they had been cancelled.
    cancelled: int = 0


class EventFile:
    """A source of events. A regular file can be read repeatedly, and a pipe only once."""

    def __init__(self, source: BufferedIOBase, options: ReadOptions) -> None:
        self._source = source
        self._options = replace(options, warn=self._warn)
        #: Each warning is shown once, also if the file is read again.
        self._warnings: list[str] = []
        self._shown = 0
        self._now_ms = Seams().now_ms
        #: The size of a regular file in bytes; None for a pipe or terminal.
        self.size = _regular_size(source)
        self._start = 0 if self.size is None else source.tell()

    async def read(
        self, handle: Callable[[Batch], Awaitable[None]], output: Output, title: str
    ) -> None:
        """Pass each batch to `handle` as it arrives, and show a progress bar with `title`.

        Raises:
            Failure: the rest of the input is unreadable.
        """
        if self.size is not None:
            self._source.seek(self._start)
        with output.progress(title, self.size) as advance:
            records = read_records(self._chunks(advance), self._options)
            while batch := await anyio.to_thread.run_sync(
                self._next_batch, records, abandon_on_cancel=True
            ):
                for warning in self._warnings[self._shown :]:
                    output.note(f"warning: {warning}")
                self._shown = len(self._warnings)
                await handle(batch)

    def _warn(self, message: str) -> None:
        if len(self._warnings) < _MAX_WARNINGS and message not in self._warnings:
            self._warnings.append(message)

    def _chunks(self, advance: Advance) -> Iterator[bytes]:
        while chunk := self._source.read1(_CHUNK_BYTES):
            yield chunk
            advance(len(chunk), "")

    def _next_batch(self, batches: Iterator[list[Record]]) -> Batch | None:
        try:
            records = next(batches, None)
        except UnreadableInput as error:
            raise Failure(str(error)) from None
        if records is None:
            return None
        batch = Batch()
        now_ms = self._now_ms()
        for record in records:
            try:
                event = self._parse(record, now_ms)
            except ValueError as error:
                batch.invalid.append((record, str(error)))
                continue
            if event is None:
                batch.cancelled += 1
            else:
                batch.events.append((record, event))
        return batch

    def _parse(self, record: Record, now_ms: int) -> Event | None:
        if isinstance(record.content, ValueError):
            raise record.content
        return parse_event(record.content, now_ms, self._options)


def _regular_size(source: BufferedIOBase) -> int | None:
    try:
        status = os.fstat(source.fileno())
    except OSError:
        return None
    return status.st_size if stat.S_ISREG(status.st_mode) else None
