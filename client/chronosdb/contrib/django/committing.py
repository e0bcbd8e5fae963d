"""The SQL transaction that a new task follows, and what happens once that commits."""

from collections.abc import Callable
from typing import Any

from django.db import connections

from chronosdb.contrib.outbox.sql import adapt
from chronosdb.contrib.outbox.table import Table


class AfterCommit:
    """A callback for `on_commit`. It acts once, so `tasks_on` can call it ahead of a test's capture."""

    def __init__(self, *steps: Callable[[], object]) -> None:
        self._steps = steps

    def __call__(self) -> None:
        """Take the steps, unless an earlier call has."""
        steps = self._steps
        self._steps = ()
        for step in steps:
            step()


def open_transaction(preferred: str) -> Any:
    """Return a connection of this thread that is in a transaction, or None. This opens none."""
    found = {
        one.alias: one
        for one in connections.all(initialized_only=True)
        if one.in_atomic_block or (one.connection is not None and not one.autocommit)
    }
    return found.get(preferred) or next(iter(found.values()), None)


def reports_commit(connection: Any) -> bool:
    """Tell whether Django calls `on_commit` callbacks when a connection's transaction commits.

    That holds only for a transaction that `atomic` has begun.
    """
    return bool(connection.in_atomic_block and connection.commit_on_exit)


def has_outbox_table(connection: Any) -> bool:
    """Tell whether `migrate` has created the table. Asking does not break a transaction."""
    return Table(adapt(connection)).exists()


def suits_relay(connection: Any) -> bool:
    """Tell whether a relay can work on a database without failing the project's transactions.

    SQLite does not wait for a writer if a deferred transaction has already read.
    """
    mode = str(connection.settings_dict["OPTIONS"].get("transaction_mode")).upper()
    is_immediate = mode in {"IMMEDIATE", "EXCLUSIVE"}
    return connection.vendor == "postgresql" or (connection.vendor == "sqlite" and is_immediate)
