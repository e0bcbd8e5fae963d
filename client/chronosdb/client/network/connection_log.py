"""Logging of lost and regained connections."""

import anyio

from chronosdb.client.network.connection import Connection
from chronosdb.client.runtime.log import log
from chronosdb.wire.errors import ChronosError


class ConnectionLog:
    """Logs one connection's outages, with a single warning for each, however long it lasts."""

    def __init__(self) -> None:
        #: The event loop time at which the current outage began.
        self._since_s: float | None = None

    def lost(self, connection: Connection) -> None:
        """Log the end of a connection, unless the client closed it."""
        if not connection.closed_by_client:
            self._since_s = anyio.current_time()
            log.warning("lost the connection to %s: %r", connection.dialled, str(connection.loss()))

    def failed(self, error: ChronosError) -> None:
        """Log a failed attempt to connect."""
        if not error.retryable:
            log.error("the node rejected the connection: %r", str(error))
        elif self._since_s is None:
            log.warning("cannot connect: %r", str(error))
        else:
            log.debug("cannot reconnect: %r", str(error))
        if self._since_s is None:
            self._since_s = anyio.current_time()

    def connected(self, connection: Connection) -> None:
        """Log the end of an outage, if there was one."""
        if self._since_s is not None:
            outage_s = anyio.current_time() - self._since_s
            self._since_s = None
            log.info("reconnected to %s after %.1f s", connection.dialled, outage_s)
