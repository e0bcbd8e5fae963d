"""The wiring of the optional Kafka listener."""

import logging
from typing import TYPE_CHECKING

from chronosdb.node.api.service import Service
from chronosdb.node.configuration.config import Config, ConfigError
from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.node.runtime.environment import (
    Environment,
    Listeners,
    address_in_errors,
    advertised_address,
)
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.node.runtime.scheduling.agenda import Agenda
from chronosdb.node.tls.node_tls import NodeTls

if TYPE_CHECKING:
    from chronosdb.node.frontends.kafka.server import KafkaServer

logger = logging.getLogger(__name__)


class KafkaListener:
    """Loads and runs the Kafka front end if `kafka_listen` is set, and otherwise does nothing.

    Raises:
        ConfigError: the front end's libraries are not installed.
    """

    def __init__(self, env: Environment, config: Config, tls: NodeTls) -> None:
        self._env = env
        self._config = config
        self._tls = tls
        self._listeners: Listeners = ()
        #: The advertised host and port, once bound.
        self.address: tuple[str, int] | None = None
        self._server: KafkaServer | None = None
        if config.kafka_listen is None:
            return
        try:
            from chronosdb.node.frontends.kafka import server  # noqa: PLC0415
        except ModuleNotFoundError as error:
            remedy = "install ChronosDB with the extra `kafka`, as in: pip install '.[kafka]'"
            raise ConfigError([f"kafka_listen needs the module {error.name}; {remedy}"]) from None
        self._server_type = server.KafkaServer

    async def bind(self) -> None:
        """Open the listening sockets, or raise OSError."""
        if (listen := self._config.kafka_listen) is None:
            return
        with address_in_errors(str(listen)):
            self._listeners = await self._env.network.listen(listen.host, listen.port)
        address = self._config.kafka_advertise or advertised_address(
            self._listeners[0], str(listen)
        )
        self.address = split_address(str(address))
        logger.info("Kafka clients can connect to %s", address)

    async def run(self, service: Service, agenda: Agenda) -> None:
        """Serve Kafka clients until cancelled. `agenda` runs their timeouts."""
        if self._listeners:
            self._server = self._server_type(service, self._config, self._env, agenda)
            await self._server.run(self._tls.wrap(self._listeners))

    async def close(self) -> None:
        """Close the port, and then each connection once its requests are answered."""
        if self._server is not None:
            await self._server.close()

    def metrics(self) -> list[Metric]:
        """Describe the connections."""
        count = 0 if self._server is None else self._server.connections
        return [single_metric("kafka_connections", "Kafka clients connected.", count)]
