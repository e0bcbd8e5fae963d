"""An on-demand connection to one node of a cluster."""

from collections.abc import Awaitable, Callable
from typing import Final

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.network.connection import Connection
from chronosdb.client.network.connection_log import ConnectionLog
from chronosdb.client.network.retry import Redial, Retry
from chronosdb.client.runtime.errors import to_error, to_failed
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, ConnectionLost

#: Close a connection that has been unused for this long.
IDLE_S: Final = 60.0


class NodeConnection:
    """A connection to one node that opens on first use and backs off after a failure."""

    def __init__(
        self,
        dial: Callable[[], Awaitable[Connection]],
        retry: Retry,
        tasks: TaskGroup,
        changed: Signal,
    ) -> None:
        self._dial = dial
        self._redial = Redial(retry)
        self._log = ConnectionLog()
        self._tasks = tasks
        #: Fires when the connection opens or fails.
        self._changed = changed
        #: Invariant: not None only while `_running`.
        self._current: Connection | None = None
        self._running = False
        self._scope = anyio.CancelScope()
        #: The last failure. It is raised to callers until `_retry_at_s`.
        self._failure: m.Failed | None = None
        self._retry_at_s = self._used_s = anyio.current_time()

    @property
    def current(self) -> Connection | None:
        """The open connection, if there is one."""
        return self._current

    @property
    def is_failing(self) -> bool:
        """Whether the connection has failed, and has not been opened since."""
        return self._current is None and self._failure is not None

    @property
    def idle(self) -> bool:
        """Whether the connection has been unused for IDLE_S seconds and can be closed."""
        if self._current is not None and self._current.busy:
            self._used_s = anyio.current_time()
        return anyio.current_time() >= self._used_s + IDLE_S

    def reach(self) -> Connection | None:
        """Return the open connection, or start connecting and return None.

        Raises:
            ChronosError: the last attempt failed and its backoff has not elapsed.
        """
        now_s = self._used_s = anyio.current_time()
        if not self._running:
            if self._failure is not None and now_s < self._retry_at_s:
                raise to_error(self._failure)
            self._running = True
            self._tasks.start_soon(self._run)
        return self._current

    async def close(self, error: ConnectionLost | None = None) -> None:
        """Close the connection gracefully; see `Connection.close`."""
        if self._current is not None:
            await self._current.close(error)
        self._scope.cancel()

    async def _run(self) -> None:
        """Connect once and serve the connection until it is lost.

        A later `reach` connects again.
        """
        with anyio.CancelScope() as self._scope:
            try:
                connection = await self._dial()
            except ChronosError as error:
                self._log.failed(error)
                self._back_off(error, self._redial.after_failure_s())
                return
            self._log.connected(connection)
            self._current = connection
            self._changed.fire()
            began_s = anyio.current_time()
            await connection.run()
            self._log.lost(connection)
            pause_s = self._redial.after_loss_s(anyio.current_time() - began_s)
            self._back_off(connection.loss(), pause_s)

    def _back_off(self, error: ChronosError, pause_s: float) -> None:
        self._current = None
        self._running = False
        self._failure = to_failed(error)
        self._retry_at_s = anyio.current_time() + pause_s
        self._changed.fire()
