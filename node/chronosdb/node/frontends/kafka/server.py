"""The Kafka listener: accepts connections up to a limit."""

import logging

import trio

from chronosdb.node.api.service import Service
from chronosdb.node.configuration.config import Config
from chronosdb.node.frontends.kafka.apis import declare_apis
from chronosdb.node.frontends.kafka.connection import Connection
from chronosdb.node.runtime.concurrency.signal import Signal
from chronosdb.node.runtime.environment import Environment, Listeners
from chronosdb.node.runtime.network.streams import Stream
from chronosdb.node.runtime.scheduling.agenda import Agenda

logger = logging.getLogger(__name__)


class KafkaServer:
    """Accepts and serves Kafka connections."""

    def __init__(self, service: Service, config: Config, env: Environment, agenda: Agenda) -> None:
        self._service = service
        self._config = config
        self._env = env
        self._agenda = agenda
        self._apis = declare_apis()
        self._gate = env.admission.handshake_gate("kafka")
        self.connections = 0
        self._accepting = trio.CancelScope()
        #: The connections that have passed the gate, as an ordered set.
        self._served: dict[Connection, None] = {}
        self._one_ended = Signal()

    async def run(self, listeners: Listeners) -> None:
        """Serve clients until cancelled or closed."""
        async with trio.open_nursery() as nursery:
            with self._accepting:
                await trio.serve_listeners(self._serve, list(listeners), handler_nursery=nursery)

    async def close(self) -> None:
        """Stop accepting connections, and close the open ones once their requests are answered."""
        self._accepting.cancel()
        for connection in self._served:
            connection.finish()
        while self._served:
            await self._one_ended.wait()

    async def _serve(self, stream: Stream) -> None:
        if self.connections >= self._config.max_connections or stream.uses_reserved_descriptor():
            logger.warning(
                "refused a Kafka connection with %d open; raise max_connections or ulimit -n",
                self.connections,
            )
            return
        self.connections += 1
        try:
            if await self._gate.admit_connection(stream) and not self._accepting.cancel_called:
                await self._run_connection(stream)
        except Exception:
            # A bug that affects one connection must not stop the node.
            logger.exception("closing a Kafka connection after an unexpected error")
        finally:
            self.connections -= 1

    async def _run_connection(self, stream: Stream) -> None:
        connection = Connection(
            stream, self._service, self._apis, self._config, self._env, agenda=self._agenda
        )
        self._served[connection] = None
        try:
            await connection.run()
        finally:
            del self._served[connection]
            self._one_ended.set()
