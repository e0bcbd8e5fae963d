"""Validation of a whole event file without publishing it."""

from typing import Final

from chronosdb.client.cli.exits import Failure
from chronosdb.client.cli.importing.event_file import Batch, EventFile
from chronosdb.client.cli.importing.text import Record
from chronosdb.client.cli.output import Output, counted
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire.times import format_time
from chronosdb.wire.units import format_duration

#: The check ends after this many invalid records, unless they are to be skipped.
_MAX_ERRORS: Final = 20


class Checker:
    """A reader that counts a file's events, finds their range of due times, and reports errors.

    `max_delay_ms` is the topic's setting of that name; 0 means no limit.
    """

    def __init__(self, output: Output, *, skip: bool, max_delay_ms: int = 0) -> None:
        self._output = output
        self._skip = skip
        self._max_delay_ms = max_delay_ms
        self._errors: list[str] = []
        self.events = 0
        self.invalid = 0
        self.cancelled = 0
        #: The events without a due time, or with one that has passed.
        self.due_now = 0
        #: The earliest and the latest due time; empty if no event has one.
        self.due_range_ms: tuple[int, ...] = ()

    async def check(self, file: EventFile) -> None:
        """Read all of `file`.

        Raises:
            Failure: the file is unreadable, or a record is invalid and skipping is off.
        """
        try:
            await file.read(self._add, self._output, "checking")
        except Failure as failure:
            self._errors.append(failure.message)
        if not self._errors:
            return
        if len(self._errors) == 1:
            raise Failure(f"{self._errors[0]}. Nothing was published")
        for error in self._errors:
            self._output.note(error)
        raise Failure("the input has the errors above. Nothing was published")

    async def _add(self, batch: Batch) -> None:
        self.events += len(batch.events)
        self.invalid += len(batch.invalid)
        self.cancelled += batch.cancelled
        dues = [event.schedule_ts for _, event in batch.events if event.schedule_ts is not None]
        now_ms = Seams().now_ms()
        self.due_now += len(batch.events) - sum(due_ms > now_ms for due_ms in dues)
        if dues:
            dues += self.due_range_ms
            self.due_range_ms = (min(dues), max(dues))
        if self._skip:
            return
        problems = [*batch.invalid, *self._too_distant(batch)]
        for record, problem in sorted(problems, key=lambda one: one[0].number):
            if len(self._errors) == _MAX_ERRORS:
                raise Failure(f"stopped checking after {counted(_MAX_ERRORS, 'error')}")
            self._errors.append(f"{record.location}: {problem}")

    def _too_distant(self, batch: Batch) -> list[tuple[Record, str]]:
        """Return the records that the node would refuse for their due time."""
        if not self._max_delay_ms:
            return []
        last_ms = Seams().now_ms() + self._max_delay_ms
        limit = f"the topic takes events at most {format_duration(self._max_delay_ms)} ahead"
        return [
            (record, f"the due time is {format_time(due_ms)}, but {limit} (max_delay_ms)")
            for record, event in batch.events
            if (due_ms := event.schedule_ts) is not None and due_ms > last_ms
        ]
