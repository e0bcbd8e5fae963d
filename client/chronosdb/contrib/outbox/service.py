"""Keeps a relay running, for both `chronos outbox run` and Django's `chronos_worker`."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Final

from chronosdb.client import ChronosError, InvalidArgument
from chronosdb.contrib.outbox.deadline import Deadline
from chronosdb.contrib.outbox.relay import Relay, log
from chronosdb.contrib.outbox.runtime import Pause, in_background, now_s
from chronosdb.contrib.outbox.scout import Scout
from chronosdb.contrib.outbox.table import Backlog, Table

POLL_MS: Final = 100
POLL_MAX_MS: Final = 60_000
_RETRY_S: Final = 0.1
_RETRY_MAX_S: Final = 5.0
#: A connection to a read-only server lasts this long.
_READ_ONLY_S: Final = 1.0
#: The age of a row that is logged, and the time between two such lines.
_STALL_S: Final = 60.0
_STALL_CHECK_S: Final = 5.0
#: A stop waits for a step until it has taken this long. The next relay can repeat any step safely.
_LAST_STEP_S: Final = 1.0


class Service:
    """Polls a relay's table, replaces its connections, and reports failures and stalls.

    Args:
        relay: The relay.
        connect: Opens a SQL connection in autocommit mode. Several threads call it.
        poll_ms: The time between looks at an empty table.
        needs_table: Whether a missing table is a failure. Otherwise the relay waits for it silently.
    """

    def __init__(
        self,
        relay: Relay,
        connect: Callable[[], AbstractContextManager[object]],
        poll_ms: int,
        *,
        needs_table: bool = True,
    ) -> None:
        if not 1 <= poll_ms <= POLL_MAX_MS:
            raise InvalidArgument(f"--poll must be from 1 to {POLL_MAX_MS} ms, not {poll_ms}")
        self._relay = relay
        self._connect = connect
        self._needs_table = needs_table
        self._poll_s = poll_ms / 1000
        self._deadline = Deadline()
        self._scout = Scout(self._open_table)
        self._failures = 0
        self._has_checked_schemas = False
        self._next_stall_check_s = self._step_began_s = now_s()

    @contextmanager
    def running(self, http: str | None = None) -> Iterator[None]:
        """Relay in a thread during a block, and serve metrics at the address `http`.

        Raises:
            InvalidArgument, CannotListen: the address is unusable.
        """
        with (
            nullcontext() if http is None else self._serving_metrics(http),
            in_background(self._scout.run, "chronosdb-outbox-scout"),
            in_background(
                self._run, "chronosdb-outbox", lambda: self._step_began_s + _LAST_STEP_S - now_s()
            ),
        ):
            yield

    def _run(self, pause: Pause) -> None:
        """Relay until told to stop. Outages of either database are logged and waited out."""
        delay_s = 0.0
        while not pause(delay_s):
            try:
                with self._connect() as connection, self._deadline.guarding(connection) as sql:
                    table = Table(sql)
                    if is_usable := self._needs_table or table.exists():
                        self._use(table, pause)
                delay_s = 0 if is_usable else _RETRY_MAX_S
            except Exception as error:  # noqa: BLE001 - each SQL driver has its own classes
                if pause(0):
                    return
                delay_s = self._note_failure(error)

    def _note_failure(self, error: Exception) -> float:
        """Log an error, and return the seconds until the next try."""
        if not isinstance(error, ChronosError):  # Another server may answer next.
            self._relay.reader.reset()
        self._failures += 1
        delay_s = min(_RETRY_S * 2.0 ** min(self._failures, 10), _RETRY_MAX_S)
        log.error("the outbox relay failed, and tries again in %g s: %r", delay_s, error)
        return delay_s

    def _use(self, table: Table, pause: Pause) -> None:
        """Relay until told to stop, or until a new connection would do better."""
        began_s = now_s()
        identity = table.identity()
        if not self._has_checked_schemas and (others := table.namesakes()):
            log.warning(
                "this relay serves %r, and not the outbox tables %r", table.location(), others
            )
        self._has_checked_schemas = True
        while True:
            try:
                delay_s = self._step(table)
            except Exception as error:
                if pause(0) or not (isinstance(error, ChronosError) or self._is_last(table)):
                    raise
                delay_s = self._note_failure(error)
            if pause(delay_s) or (delay_s and self._must_reconnect(table, now_s() - began_s)):
                return
            if self._has_moved(identity):
                self._relay.reader.reset()
                return

    def _step(self, table: Table) -> float:
        """Take a step, and return the seconds until the next."""
        self._step_began_s = now_s()
        self._warn_if_stalled(table)
        has_worked = self._relay.step(table)
        if self._failures:
            self._failures = 0
            log.warning("the outbox relay works again")
        return 0 if has_worked else self._poll_s

    def _is_last(self, table: Table) -> bool:
        """After a SQL error, tell whether the connection still works, and no other is to be had."""
        with suppress(Exception):
            return not (table.is_read_only() or self._scout.try_connection())
        return False

    def _has_moved(self, identity: object) -> bool:
        """Tell whether a trial connection has found another table at the database's address."""
        if (found := self._scout.found) is None:
            return False
        self._scout.found = None
        self._deadline.renew()
        return found != identity

    def _must_reconnect(self, table: Table, age_s: float) -> bool:
        """Tell whether an idle connection has gone silent, or leads to a former primary."""
        try:
            with nullcontext() if self._scout.has_failed else self._deadline.brief():
                return table.is_read_only() and age_s >= _READ_ONLY_S
        except TimeoutError as error:
            log.warning("the outbox relay reconnects: %s", error)
            self._relay.reader.reset()
            return True

    def _warn_if_stalled(self, table: Table) -> None:
        if now_s() < self._next_stall_check_s:
            return
        age_s = self._relay.reader.oldest_seconds(table)
        if is_stalled := age_s > _STALL_S:
            log.warning(
                "the oldest outbox row has waited %.0f s; see `chronos outbox status`", age_s
            )
        self._next_stall_check_s = now_s() + (_STALL_S if is_stalled else _STALL_CHECK_S)

    @contextmanager
    def _serving_metrics(self, address: str) -> Iterator[None]:
        from chronosdb.contrib.outbox.metrics import serve_metrics  # noqa: PLC0415 - slow to import

        host, _, port = address.rpartition(":")
        if not (host and port.isdecimal() and int(port) < 65_536):
            raise InvalidArgument("--http must be HOST:PORT, such as 127.0.0.1:9464")
        try:
            server = serve_metrics(host.strip("[]"), int(port), self._relay, self._backlog)
        except OSError as error:
            raise CannotListen(f"cannot listen on {address}: {error.strerror}") from None
        with server:
            try:
                yield
            finally:
                server.shutdown()

    @contextmanager
    def _open_table(self) -> Iterator[Table]:
        """Open a connection besides the relay's own."""
        with self._connect() as connection, Deadline().guarding(connection) as sql:
            yield Table(sql)

    def _backlog(self) -> Backlog | None:
        """Count the rows on a new connection, or return None if that fails."""
        try:
            with self._open_table() as table, table.transaction(by_index=False):
                return table.backlog()
        except Exception:  # noqa: BLE001 - each SQL driver has its own classes
            return None


class CannotListen(Exception):
    """The address for the metrics is in use, or is not this machine's."""
