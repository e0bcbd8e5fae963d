"""Trial connections, which tell a relay whether it would gain anything by reconnecting.

On a primary that has been retired, the table just looks empty. But PostgreSQL checks passwords and
connection limits only at login, so a relay that gave up its connection might get no other.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from chronosdb.contrib.outbox.relay import log
from chronosdb.contrib.outbox.runtime import Pause
from chronosdb.contrib.outbox.table import Table

_TRIAL_S: Final = 20.0


class Scout:
    """Finds out where the database's address leads. It has a thread, since connecting can hang."""

    def __init__(self, open_table: Callable[[], AbstractContextManager[Table]]) -> None:
        self._open_table = open_table
        #: The `Table.identity` of the last trial, until the relay has compared it with its own.
        self.found: object = None
        self.has_failed = False

    def run(self, pause: Pause) -> None:
        """Make trials until told to stop."""
        while not pause(_TRIAL_S):
            self.try_connection()

    def try_connection(self) -> bool:
        """Make a trial, and return whether it could connect."""
        try:
            with self._open_table() as table:
                self.found = None if table.is_read_only() else table.identity()
        except Exception as error:  # noqa: BLE001 - each SQL driver has its own classes
            if not self.has_failed:
                log.warning(
                    "the outbox relay cannot open another SQL connection, which it needs after a"
                    " restart or a switchover: %r",
                    error,
                )
            self.has_failed = True
        else:
            self.has_failed = False
        return not self.has_failed
