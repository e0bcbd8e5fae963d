"""The Kafka listener: accepts connections up to a limit."""

from __future__ import annotations

import logging

import trio

from chronosdb.node.api.service import Service
from chronosdb.node.configuration.config import Config
from chronosdb.node.frontends.kafka.apis import declare_apis
from chronosdb.node.frontends.kafka.connection import Connection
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

    async def run(self, listeners: Listeners) -> None:
        """Serve clients until cancelled."""
        await trio.serve_listeners(self._serve, list(listeners))

    async def _serve(self, stream: Stream) -> None:
        if self.connections >= self._config.max_connections or stream.uses_reserved_descriptor():
            logger.warning(
                "refused a Kafka connection with %d open; raise max_connections or ulimit -n",
                self.connections,
            )
            return
        self.connections += 1
        try:
            if not await self._gate.admit_connection(stream):
                return
            await Connection(
                stream, self._service, self._apis, self._config, self._env, agenda=self._agenda
            ).run()
        except Exception:
            # A bug that affects one connection must not stop the node.
            logger.exception("closing a Kafka connection after an unexpected error")
        finally:
            self.connections -= 1
