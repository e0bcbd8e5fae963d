"""Batched publishing of an event file, with exact counts and handling of rejected records."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from chronosdb.client.cli.exits import Exit, Failure
from chronosdb.client.cli.importing.event_file import Batch
from chronosdb.client.cli.importing.text import Record
from chronosdb.client.publishing.ids import IdGenerator
from chronosdb.client.publishing.outcomes import PublishMany
from chronosdb.client.runtime.seams import Seams
from chronosdb.common.advice import reworded
from chronosdb.common.refusals import refused_ids
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument
from chronosdb.wire.event import Event

#: A generated message id is the import id followed by the record's number, in this many digits.
_NUMBER_DIGITS: Final = 10

_Events: TypeAlias = Sequence[tuple[Record, Event]]


@dataclass(slots=True)
class Counts:
    """The outcome of an import so far."""

    #: Events that the node confirmed, including `duplicates`, which it had stored before.
    published: int = 0
    duplicates: int = 0
    #: Rejected records.
    skipped: int = 0
    #: Exported events that were left out because they had been cancelled.
    cancelled: int = 0
    #: Events that were sent but not answered, and may have been stored.
    unconfirmed: int = 0


class Importer:
    """A publisher of batches in input order.

    If `on_skipped` is set, each rejected record is reported to it and skipped. Otherwise the first
    one raises a `Failure`, after all records before it were published.
    """

    def __init__(
        self,
        publish: PublishMany,
        on_skipped: Callable[[str], None] | None,
        import_id: str | None,
        *,
        replaces: bool = False,
    ) -> None:
        self.counts = Counts()
        self._publish = publish
        self._on_skipped = on_skipped
        self._import_id = import_id or IdGenerator(Seams()).take(1)[0][:-_NUMBER_DIGITS]
        self._replaces = replaces
        self._generated_ids = False
        #: Messages by record number, buffered so that they can be reported in input order.
        self._skipped: dict[int, str] = {}

    @property
    def rerun_advice(self) -> str:
        """Instructions for completing a failed import without storing an event twice."""
        if not self.counts.published and not self.counts.unconfirmed:
            return "Nothing was published"
        advice = []
        if self._generated_ids:
            advice.append(
                "A plain rerun would store duplicates of the events without an id. To resume, send the"
                f" whole input again with --import-id {self._import_id}, and do not add or remove lines"
            )
        if self._replaces:
            advice.append(
                "A rerun with --replace or --if-pending stores the events again, so any that have"
                " fired fire twice"
            )
        safe = "It is safe to run the import again: events with an id are not stored twice"
        return ". ".join(advice) or safe

    async def publish(self, batch: Batch) -> None:
        """Publish the events of a batch.

        Raises:
            Failure: a record was rejected and skipping is off.
            ChronosError: the node is unavailable.
        """
        events = batch.events
        if batch.invalid and self._on_skipped is None:
            stop = batch.invalid[0][0].number
            events = [(record, event) for record, event in events if record.number < stop]
        self.counts.cancelled += batch.cancelled
        try:
            await self._send([(record, self._with_id(record, event)) for record, event in events])
            for record, problem in batch.invalid:
                self._reject(record, problem)
        finally:
            for _, message in sorted(self._skipped.items()):
                assert self._on_skipped is not None
                self._on_skipped(message)
            self._skipped.clear()

    def _with_id(self, record: Record, event: Event) -> Event:
        if event.message_id is not None:
            return event
        self._generated_ids = True
        return event.named(f"{self._import_id}{record.number:0{_NUMBER_DIGITS}}")

    async def _send(self, batch: _Events) -> None:
        """Publish events. If the node rejects some, bisect the unstored ones to find them."""
        if not batch:
            return
        # Counted in advance, so that the report is also right after Ctrl-C.
        self.counts.unconfirmed += len(batch)
        try:
            results = await self._publish([event for _, event in batch])
        except ChronosError as error:
            stored = set(error.details.get("stored", ()))
            unknown = len(error.details.get("unknown", ()))
            self._count(len(batch) - unknown, len(stored), len(error.details.get("duplicates", ())))
            if unknown or not isinstance(error, Conflict | InvalidArgument):
                raise
            if len(batch) == 1:
                self._reject(batch[0][0], error)
            else:
                await self._bisect([one for i, one in enumerate(batch) if i not in stored], error)
        else:
            self._count(len(batch), len(batch), sum(result.duplicate for result in results))

    async def _bisect(self, batch: _Events, error: ChronosError) -> None:
        # Without skipping, only bisection tells which rejected record is the first.
        ids = (event.message_id for _, event in batch)
        refused = refused_ids(error, ids) if self._on_skipped else {}
        rest = []
        for record, event in batch:
            if event.message_id in refused:
                self._reject(record, refused[event.message_id])
            else:
                rest.append((record, event))
        middle = len(rest) // 2
        await self._send(rest[:middle])
        await self._send(rest[middle:])

    def _count(self, answered: int, published: int, duplicates: int) -> None:
        self.counts.unconfirmed -= answered
        self.counts.published += published
        self.counts.duplicates += duplicates

    def _reject(self, record: Record, problem: ChronosError | str) -> None:
        message = reworded(f"{record.location}: {problem}", "shell")
        if self._on_skipped is None:
            raise Failure(message, Exit.CONFLICT if isinstance(problem, Conflict) else Exit.ERROR)
        self.counts.skipped += 1
        self._skipped[record.number] = f"{message}; skipped"
