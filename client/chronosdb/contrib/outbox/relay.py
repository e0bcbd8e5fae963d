"""The relay, which moves committed rows from the outbox table into ChronosDB.

Rows travel in batches, each as one ChronosDB transaction. A batch's id is committed in SQL before
the batch is sent, so after a crash the same rows are sent under the same id, and the node ignores
the repeat. An id derived from the rows would not do. A SQL transaction that commits late adds rows
with lower numbers, and the node would ignore those too. See `table` for the states of a row.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from typing import Any, Final

from chronosdb.client import (
    AuthError,
    ChronosError,
    Conflict,
    Event,
    InvalidArgument,
    JobSend,
    NotFound,
    Overloaded,
    Seams,
    Transaction,
)
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.outbox.celery_tasks import CeleryTasks
from chronosdb.contrib.outbox.creation import create_topic, without_header
from chronosdb.contrib.outbox.jobs import is_job, job_token
from chronosdb.contrib.outbox.ordering import action_of, order
from chronosdb.contrib.outbox.reader import HeldTopics, Reader
from chronosdb.contrib.outbox.table import UNTIL_STARTED, Row, Table

#: It has no NullHandler, so that failures reach stderr even if logging is not configured.
log: Final = logging.getLogger("chronosdb.outbox")

_BATCH_ROWS: Final = 1000
#: How long the rows for a full topic are *held* before the next try, and the timeout of that try.
_HOLD_MS: Final = 5000
PROBE_TIMEOUT_S: Final = 0.25
#: A try whose timeout falls into a request has no outcome, so there are several.
_PROBES: Final = 4
#: The verb of each row that goes to an exchange, with the verb of the copies that it is routed to.
_ROUTED_VERBS: Final = {"route": "publish", "route replace": "replace"}
#: The grants that a row needs on its own topic.
_GRANTS: Final = {
    "publish": ("publish",),
    "keep": ("publish",),
    "replace": ("publish", "change"),
    "cancel": ("change",),
    "reschedule": ("change",),
}


class Relay:
    """Relays one table, a step at a time. On PostgreSQL, several relays take turns.

    Args:
        db: The client. Every relay of a table must be the same user, because ids are per user.
        prepare: Called with each topic of a batch before it is sent.
        probe: A client of the same user with `PROBE_TIMEOUT_S`, so that trying a full topic again
            does not hold up the others for the timeout of `db`.
    """

    def __init__(
        self,
        db: SyncClient,
        prepare: Callable[[str], None] | None = None,
        probe: SyncClient | None = None,
    ) -> None:
        self._db = db
        self._probe = probe or db
        #: For each topic that was full: when to try it again, in epoch ms.
        self._held_until_ms: dict[str, int] = {}
        #: The topics that were held when the last batch was stamped.
        self._last_held: HeldTopics = frozenset()
        #: The topics that rows have asked the relay to create, and that are known to exist.
        self._created: set[str] = set()
        #: The topics of the last batch that was sent.
        self._topics: set[str] = set()
        self._tasks = CeleryTasks(db)
        self._now_ms = Seams().now_ms
        self._prepare = prepare or (lambda _topic: None)
        #: The most rows in the next batch. Each refusal halves it, until the bad row is alone, and
        #: each success doubles it.
        self._limit = _BATCH_ROWS
        self.reader = Reader()
        self.relayed = 0

    def step(self, table: Table) -> bool:
        """Send the stamped batch and stamp the next. Return False if there was nothing to do."""
        if not self.reader.has_work(table, self._held()):
            return False
        with table.turn() as mine:
            if not mine:
                return False
            rows = self.reader.stamped(table, self._held())
            if rows and not self._settle(table, rows):
                return True
            self._stamp(table)
        self.reader.stamp_committed()
        return True

    def _stamp(self, table: Table) -> None:
        """Stamp the next batch. After a hold, that is one row, which the node can refuse quickly."""
        held = self._held()
        limit = 1 if self._last_held - held else self._limit
        self._last_held = held
        self.reader.stamp(table, f"outbox-{Seams().random_bytes(16).hex()}", limit, held)

    def _held(self) -> HeldTopics:
        """Return the full topics whose rows must still wait."""
        now_ms = self._now_ms()
        # The upper bound ends a hold when the clock is set back.
        return frozenset(
            one for one, ms in self._held_until_ms.items() if now_ms < ms <= now_ms + _HOLD_MS
        )

    def _settle(self, table: Table, stamped: Sequence[Row]) -> bool:
        """Send the stamped batch and delete its rows, or deal with its refusal.

        Rows that must follow a parked row are first parked behind it. Return False if rows are
        still stamped, to be sent again.
        """
        batch = stamped[0].batch
        behind, obsolete = order(stamped, self.reader.parked_like(table, stamped, self._held()))
        for row_id, earlier_id in behind.items():
            table.park(
                [row_id], f"it follows the parked row {earlier_id}, which is for the same event"
            )
            log.warning("outbox row %d is parked behind row %d", row_id, earlier_id)
        rows = [row for row in stamped if row.id not in behind]
        try:
            self._send(batch, rows)
        except ChronosError as error:
            return self._refused(table, rows, error)
        for one in obsolete:
            table.discard(one.id)
            log.warning(
                "parked outbox row %d is deleted: a later row for its event supersedes it", one.id
            )
        table.delete(batch)
        self.relayed += len(rows)
        self._limit = min(2 * self._limit, _BATCH_ROWS)
        return True

    def _refused(self, table: Table, rows: Sequence[Row], error: ChronosError) -> bool:
        """Handle the failure of a batch, and return False if rows are still stamped.

        If a topic is full, its rows are held. If a topic or a grant is missing, the rows that need
        it are parked. If some other row was refused, the batch is halved until that row is alone,
        and then it is parked. Any other error is raised, so that the batch is sent again.
        """
        batch = rows[0].batch
        if (topic := _full_topic(error)) is not None:
            if topic not in self._held_until_ms:
                log.warning("the outbox rows for topic %r wait: %r", topic, error.message)
            self._held_until_ms[topic] = self._now_ms() + _HOLD_MS
            # A row that the relay routes may be for the full topic too, so hold those as well.
            for row in rows:
                if row.verb in _ROUTED_VERBS:
                    self._held_until_ms[row.topic] = self._held_until_ms[topic]
            table.unstamp(batch)
        elif not _is_refusal(error):
            raise error
        elif isinstance(error, NotFound) and self._created & self._topics:
            # Somebody may have deleted one of those topics. Create them again when the batch is
            # next sent.
            self._created.clear()
            return False
        elif refused := [row.id for row in rows if _is_about(error, row)]:
            _park(table, refused, error)
            return len(refused) == len(rows)
        elif len(rows) > 1:
            self._limit = len(rows) // 2
            table.unstamp(batch)
        else:
            self._limit = 1
            _park(table, [rows[0].id], error)
        return True

    def _send(self, batch: str, rows: Sequence[Row]) -> None:
        """Commit a batch. If one of its topics was full, try first with the short timeout."""
        topics = {row.topic for row in rows}
        for topic in topics:
            self._prepare(topic)
        for _ in range(0 if topics.isdisjoint(self._held_until_ms) else _PROBES):
            try:
                self._commit(self._probe, batch, rows)
                break
            except ChronosError as error:
                if not error.retryable or _full_topic(error) is not None:
                    raise
        else:
            self._commit(self._db, batch, rows)
        for topic in topics:
            self._held_until_ms.pop(topic, None)

    def _commit(self, db: SyncClient, batch: str, rows: Sequence[Row]) -> None:
        """Commit a batch's effects in one transaction, and create the topics that it asks for."""
        asked = set()
        events = self._events(rows)
        self._topics = {row.topic for row, _ in events}
        self._tasks.begin([(row.topic, event) for row, event in events])
        with db.transaction(id=batch) as tx:
            for row, event in events:
                is_known = row.topic in self._created or row.topic in asked
                if not is_known and create_topic(self._db, row.topic, event):
                    asked.add(row.topic)
                if not self._tasks.add(tx, row.topic, event, row.created_ms):
                    _add(tx, row, without_header(event))
        self._tasks.committed()
        self._created |= asked

    def _events(self, rows: Sequence[Row]) -> list[tuple[Row, Event]]:
        """Pair each row with its event. A Celery task for an exchange gets a pair for each queue."""
        events = []
        bindings: dict[Any, Any] = {}
        for row in rows:
            if row.verb not in _ROUTED_VERBS:
                events.append((row, row.event()))
                continue
            routed = import_module("chronosdb.contrib.celery.exchange_rows").routed
            for topic, event in routed(self._db, row.event(), bindings).items():
                events.append((row._replace(topic=topic, verb=_ROUTED_VERBS[row.verb]), event))
        return events


def _park(table: Table, ids: Sequence[int], error: ChronosError) -> None:
    table.park(ids, error.message)
    more = f", with {len(ids) - 1} more" if len(ids) > 1 else ""
    log.warning("outbox row %d is parked%s: %r", ids[0], more, error.message)


def _is_about(error: ChronosError, row: Row) -> bool:
    """Tell whether a refusal names a topic or a grant that a row needs."""
    grants = _GRANTS.get(action_of(row.verb), ())
    if isinstance(error, NotFound):
        return bool(grants) and error.details.get("topic") == row.topic
    return error.details.get("needs") in [f"{grant}:{row.topic}" for grant in grants]


def _add(tx: Transaction, row: Row, event: Event) -> None:
    """Add the effect that a row's verb names to a transaction."""
    plain = row.verb.removesuffix(UNTIL_STARTED)
    until: Any = None if plain in {row.verb, "publish"} else "started"
    if is_job(row.verb, event):
        until = JobSend(until, job_token(event, row.created_ms))
    reuse = partial(tx.publish_many, row.topic, [event], until=until, called_ts=row.created_ms)
    match plain:
        case "publish":
            reuse()
        case "replace":
            reuse(replace=True)
        case "keep":
            reuse(if_pending="keep")
        case verb if verb.startswith("replace "):
            reuse(replace=True, max_wait=verb.partition(" ")[2])
        case "cancel":
            tx.cancel(row.topic, row.message_id, key=event.key)
        case "reschedule":
            tx.reschedule(row.topic, row.message_id, at=event.schedule_ts, key=event.key)
        case _:
            raise InvalidArgument(f"the row is malformed: unknown verb {row.verb[:40]!r}")


def _full_topic(error: ChronosError) -> str | None:
    """Return the topic whose backlog made the node refuse a batch, if that is what happened."""
    return error.details.get("topic") if isinstance(error, Overloaded) else None


def _is_refusal(error: ChronosError) -> bool:
    """Tell whether a batch failed because of one of its rows, unlike with a rejected token."""
    if isinstance(error, AuthError):
        return "needs" in error.details
    if isinstance(error, Conflict):
        return "feature_level" in error.details
    return isinstance(error, (NotFound, InvalidArgument))
