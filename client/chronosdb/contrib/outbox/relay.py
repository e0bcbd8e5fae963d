"""The relay, which moves committed rows from the outbox table into ChronosDB.

Rows travel in batches, each as one ChronosDB transaction. A batch's id is committed in SQL before
the batch is sent, so after a crash the same rows are sent under the same id, and the node ignores
the repeat. An id derived from the rows would not do: a transaction that commits late adds older
rows, which the node would then ignore too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from queue import Empty, SimpleQueue
from typing import Final

from chronosdb.client import AuthError, ChronosError, InvalidArgument, NotFound, Seams, Transaction
from chronosdb.client.sync import SyncClient
from chronosdb.contrib.outbox.table import Row, Table

#: It has no NullHandler, so that failures reach stderr even if logging is not configured.
log: Final = logging.getLogger("chronosdb.outbox")

POLL_S: Final = 0.1
_BATCH_ROWS: Final = 1000
_RETRY_MAX_S: Final = 5.0


class Relay:
    """Relays one table. On PostgreSQL, several relays take turns.

    Args:
        db: The client. Every relay of a table must be the same user, because ids are per user.
        open_table: Opens a connection in autocommit mode; called again after an error.
        prepare: Called with each topic of a batch before it is sent.
    """

    def __init__(
        self,
        db: SyncClient,
        open_table: Callable[[], AbstractContextManager[Table]],
        prepare: Callable[[str], None] = lambda _topic: None,
    ) -> None:
        self._db = db
        self._open_table = open_table
        self._prepare = prepare
        #: Halved by each refusal until the bad row is alone, and doubled by each success.
        self._limit = _BATCH_ROWS
        #: A queue, because its `put` is safe in a signal handler.
        self._stop: SimpleQueue[None] = SimpleQueue()
        self.relayed = 0

    def stop(self) -> None:
        """Make `run` return after the current batch. Safe in any thread or signal handler."""
        self._stop.put(None)

    def run(self, poll_s: float = POLL_S) -> None:
        """Relay until `stop` is called. Outages of either database are logged and waited out."""
        failures = 0
        while True:
            try:
                with self._open_table() as table:
                    while True:
                        busy = self.step(table)
                        if failures:
                            failures = 0
                            log.warning("the outbox relay works again")
                        if self._wait(0 if busy else poll_s):
                            return
            except Exception as error:  # noqa: BLE001 - each SQL driver has its own classes
                failures += 1
                delay_s = min(POLL_S * 2 ** min(failures, 10), _RETRY_MAX_S)
                log.error("the outbox relay failed, and tries again in %g s: %r", delay_s, error)  # noqa: TRY400
                if self._wait(delay_s):
                    return

    def step(self, table: Table) -> bool:
        """Send the stamped batch and stamp the next. Return False if there was nothing to do."""
        if not table.has_work():
            return False
        with table.turn() as mine:
            if mine:
                if rows := table.stamped():
                    self._settle(table, rows)
                table.stamp(f"outbox-{Seams().random_bytes(16).hex()}", self._limit)
            return mine

    def _settle(self, table: Table, rows: Sequence[Row]) -> None:
        batch = rows[0].batch
        try:
            self._send(batch, rows)
        except ChronosError as error:
            if not _is_refusal(error):
                raise
            self._limit = max(1, len(rows) // 2)
            if len(rows) > 1:
                table.unstamp(batch)
            else:
                table.unstamp(batch, error.message.replace("\0", "\N{REPLACEMENT CHARACTER}"))
                log.warning("outbox row %d is parked: %r", rows[0].id, error.message)
        else:
            table.delete(batch)
            self.relayed += len(rows)
            self._limit = min(2 * self._limit, _BATCH_ROWS)

    def _send(self, batch: str, rows: Sequence[Row]) -> None:
        for topic in {row.topic for row in rows}:
            self._prepare(topic)
        with self._db.transaction(id=batch) as tx:
            for row in rows:
                _add(tx, row)

    def _wait(self, seconds: float) -> bool:
        """Wait, and return whether the relay was told to stop."""
        with suppress(Empty):
            self._stop.get(timeout=seconds)
            return True
        return False


def _add(tx: Transaction, row: Row) -> None:
    event = row.event()
    match row.verb:
        case "publish" | "replace":
            tx.publish_many(row.topic, [event], replace=row.verb == "replace")
        case "cancel":
            tx.cancel(row.topic, row.message_id, key=event.key)
        case "reschedule":
            tx.reschedule(row.topic, row.message_id, at=event.schedule_ts, key=event.key)
        case _:
            raise InvalidArgument(f"the row is malformed: unknown verb {row.verb[:40]!r}")


def _is_refusal(error: ChronosError) -> bool:
    """Return whether a batch failed because of a row in it. A rejected token is no row's fault."""
    if isinstance(error, AuthError):
        return "needs" in error.details
    return isinstance(error, (NotFound, InvalidArgument))
