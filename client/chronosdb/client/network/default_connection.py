"""The client's default connection, which goes to any reachable node."""

from collections.abc import Callable

import anyio

from chronosdb.client.network.connection import Connection
from chronosdb.client.network.connection_log import ConnectionLog
from chronosdb.client.network.retry import Redial, Retry
from chronosdb.client.network.routes import Routes
from chronosdb.client.runtime.errors import client_closed, to_error, to_failed
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError


class DefaultConnection:
    """A self-reconnecting connection, used for requests that any node can handle.

    The `on_connect` callback receives each new connection.
    """

    def __init__(
        self,
        routes: Routes,
        retry: Retry,
        connection: Connection,
        on_connect: Callable[[Connection], None],
    ) -> None:
        self._routes = routes
        self._redial = Redial(retry)
        self._log = ConnectionLog()
        self._on_connect = on_connect
        #: Invariant: None only while `_failure` is set.
        self.current: Connection | None = connection
        self._failure: m.Failed | None = None
        #: Set when the client is closed or every node has rejected it permanently.
        self._ended = False
        #: Fires whenever one of the above changes.
        self._changed = Signal()
        on_connect(connection)

    async def run(self) -> None:
        """Stay connected until cancelled, or until every node rejects the client permanently."""
        connection = self.current
        try:
            while connection is not None:
                started_s = anyio.current_time()
                await connection.run()
                self._log.lost(connection)
                self._change(None, connection.loss())
                self._routes.note_loss(connection)
                await anyio.sleep(self._redial.after_loss_s(anyio.current_time() - started_s))
                connection = await self._reconnect(connection)
        except BaseException:
            self._ended = True
            self._change(None, client_closed())
            raise

    async def close(self) -> None:
        """Close the connection gracefully. The caller must then cancel the reconnect task."""
        if self.current is not None:
            await self.current.close()

    async def connection(self) -> Connection:
        """Return the open connection, waiting for the next reconnect attempt if needed.

        Raises:
            ChronosError: the attempt failed, or reconnecting has stopped.
        """
        if self.current is None and not self._ended:
            await self._changed.wait()
        if self.current is not None:
            return self.current
        assert self._failure is not None, "disconnected without a recorded failure"
        raise to_error(self._failure)

    async def _reconnect(self, lost: Connection) -> Connection | None:
        """Dial until a node accepts the client. Return None if all reject it permanently."""
        while True:
            try:
                connection = await self._routes.to_any_node(lost)
            except ChronosError as error:
                self._log.failed(error)
                self._ended = not error.retryable
                self._change(None, error)
            else:
                self._log.connected(connection)
                self._on_connect(connection)
                self._change(connection, None)
                return connection
            if self._ended:
                return None
            await anyio.sleep(self._redial.after_failure_s())

    def _change(self, connection: Connection | None, failure: ChronosError | None) -> None:
        self.current = connection
        self._failure = None if failure is None else to_failed(failure)
        self._changed.fire()
