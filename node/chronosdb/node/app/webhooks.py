"""The wiring of webhooks."""

import logging
import ssl
from base64 import b64encode
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from chronosdb.common.tls import client_context
from chronosdb.node.api.auth.accounts import Accounts
from chronosdb.node.api.service import Service
from chronosdb.node.api.webhooks.admin import WebhookAdmin
from chronosdb.node.api.webhooks.definition import Keyring
from chronosdb.node.api.webhooks.destinations import Destinations
from chronosdb.node.api.webhooks.targets import Targets
from chronosdb.node.app.mode import NodeMode
from chronosdb.node.broker.broker import Broker
from chronosdb.node.configuration.config import Address, Config, ConfigError
from chronosdb.node.configuration.secret import unreadable
from chronosdb.node.groups.admin import GroupAdmin
from chronosdb.node.groups.controls import ControlAdmin
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.runtime.life_cycle import Deadline
from chronosdb.node.runtime.network.addresses import split_address
from chronosdb.wire.errors import InvalidArgument

if TYPE_CHECKING:
    from chronosdb.node.frontends.webhooks.senders import Senders

logger = logging.getLogger(__name__)

_KEY_BYTES_MIN: Final = 32
_LOGIN_BYTES_MAX: Final = 1024


class WebhookSupport:
    """Loads and runs the webhook front end if `webhook_allow` is set.

    Raises:
        ConfigError: the key file, the CA file or the proxy's login is unusable.
    """

    def __init__(self, env: Environment, config: Config) -> None:
        self._env = env
        self._config = config
        self._keyring = Keyring(_read_key(env, config.webhook_key_file), env.random.randbytes)
        self._tls = _tls_context(config)
        self._proxy_headers = _proxy_login(env, config)
        self._senders: Senders | None = None
        #: The addresses that this node has bound, as HOST:PORT.
        self.bound: list[str] = []
        for name in ("webhook_allow_net", "webhook_proxy"):
            if getattr(config, name) and not config.webhook_allow:
                logger.warning("webhooks are off: %s has no effect without webhook_allow", name)

    def admin(
        self,
        mode: NodeMode,
        broker: Broker,
        groups: GroupAdmin,
        controls: ControlAdmin,
        accounts: Accounts,
    ) -> WebhookAdmin:
        """Build the component that manages webhooks. It is needed even if none may be called."""
        own = partial(self._own_addresses, mode.metadata)
        targets = Targets(
            mode.metadata,
            mode.fanout,
            mode.may_lead,
            accounts=accounts if self._config.admin_token_file else None,
            destinations=Destinations(self._config, self._env.network, own),
            keyring=self._keyring,
        )
        return WebhookAdmin(
            broker,
            mode.metadata,
            mode.fanout,
            self._env.clock,
            groups=groups,
            controls=controls,
            targets=targets,
        )

    def start(self, nursery: trio.Nursery, service: Service) -> None:
        """Start sending webhooks in a task of `nursery`."""
        if self._config.webhook_allow:
            # The HTTP client is slow to import.
            from chronosdb.node.frontends.webhooks.senders import Senders  # noqa: PLC0415

            self._senders = Senders(
                service,
                self._env,
                self._tls,
                self._proxy_headers,
                may_check=self._config.webhook_checks,
            )
            nursery.start_soon(self._senders.run)

    async def stop(self) -> None:
        """Start no more calls, and give those in progress their part of the shutdown's time."""
        if self._senders is not None:
            await self._senders.stop(
                self._env.life.deadline_s(Deadline.HANDOVER) - trio.current_time()
            )

    def metrics(self) -> list[Metric]:
        """Return the senders' metrics; there are none if webhooks are off."""
        return [] if self._senders is None else self._senders.metrics()

    def _own_addresses(self, metadata: Metadata) -> Iterator[Address]:
        config = self._config
        yield from filter(None, (config.kafka_listen, config.kafka_advertise))
        if config.in_cluster:
            yield config.peer_listen
        nodes = [node for node in metadata.view.nodes.values() if not node.has_left]
        for text in (
            *self.bound,
            *(a for node in nodes for a in (node.address, node.peer_address)),
        ):
            with suppress(OSError):  # The node has not reported it yet.
                yield Address(*split_address(text))


def _read_key(env: Environment, path: str) -> bytes:
    try:
        key = env.disk.read_file(path).strip() if path else b""
    except OSError as error:
        raise unreadable("webhook_key_file", path, error) from None
    if path and len(key) < _KEY_BYTES_MIN:
        problem = (
            f"webhook_key_file {path} must hold at least {_KEY_BYTES_MIN} random characters: make"
            " them with `openssl rand -hex 32`, the same for all nodes"
        )
        raise ConfigError([problem])
    return key


def _proxy_login(env: Environment, config: Config) -> list[tuple[bytes, bytes]]:
    """Return the headers that log in at the proxy."""
    if not (path := config.webhook_proxy_auth_file):
        return []
    if config.webhook_proxy is None:
        raise ConfigError(["webhook_proxy_auth_file needs webhook_proxy"])
    try:
        login = env.disk.read_file(path).strip(b"\r\n")
    except OSError as error:
        raise unreadable("webhook_proxy_auth_file", path, error) from None
    if b":" not in login or b"\n" in login or len(login) > _LOGIN_BYTES_MAX:
        raise ConfigError([f"webhook_proxy_auth_file {path} must hold one line: USER:PASSWORD"])
    return [(b"proxy-authorization", b"Basic " + b64encode(login))]


def _tls_context(config: Config) -> ssl.SSLContext | None:
    """Return the context that verifies endpoints, or None if no https origin is allowed."""
    if not any(origin.scheme == "https" for origin in config.webhook_allow):
        return None
    try:
        context = client_context(config.webhook_ca)
    except InvalidArgument as error:
        raise ConfigError([f"webhook_ca: {error}"]) from None
    if config.webhook_ca:
        context.load_default_certs()
    return context
