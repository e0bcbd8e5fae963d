"""Applies a node's TLS settings to its listeners and outgoing connections."""

import logging
import ssl
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import override

import trio

from chronosdb.common.tls import TlsSession
from chronosdb.node.configuration.config import Config
from chronosdb.node.runtime.environment import Environment, Listeners, Network
from chronosdb.node.runtime.network.streams import Dial, Stream
from chronosdb.node.tls.files import TlsFiles
from chronosdb.node.tls.streams import Acceptor, TlsListener, TlsStream
from chronosdb.wire.errors import TlsError

logger = logging.getLogger(__name__)


class NodeTls:
    """Adds TLS to listeners and connections, or leaves them as they are if TLS is off.

    Raises:
        ConfigError: the TLS files are unusable.
    """

    def __init__(self, env: Environment, config: Config) -> None:
        self._network = env.network
        self._allow_plaintext = config.tls_allow_plaintext
        #: Both are None if TLS is off.
        self.files: TlsFiles | None = None
        self.acceptor: Acceptor | None = None
        if config.tls_cert:
            self.files = files = TlsFiles(env, config)
            self.acceptor = Acceptor(lambda: files.current.server, self._allow_plaintext)
        elif config.tls_ca:
            # Not an error: the shell may export CHRONOS_TLS_CA for the `chronos` command.
            logger.warning("TLS is off: tls_ca has no effect without tls_cert")

    def start_reloading(self, nursery: trio.Nursery) -> None:
        """Watch the TLS files in a task of `nursery`."""
        if self.files is not None:
            nursery.start_soon(self.files.watch)

    def wrap(self, listeners: Listeners, refusal: bytes = b"") -> Listeners:
        """Add TLS to listeners. `refusal` tells a plaintext client, in its protocol, to use TLS."""
        if self.acceptor is None:
            return listeners
        return [TlsListener(listener, self.acceptor, refusal) for listener in listeners]

    def network(self, *, workers: bool) -> Network:
        """Return the network for connecting to other nodes, or to this machine's workers."""
        if (files := self.files) is None:
            return self._network
        return _TlsNetwork(self._network, files, workers, self._allow_plaintext)

    def covers(self, host: str) -> bool:
        """Return whether the node's current certificate is valid for a lowercase host name."""
        names = {host, "*." + host.partition(".")[2]}
        return self.files is not None and not names.isdisjoint(self.files.current.hosts)

    def workers_context(self) -> ssl.SSLContext | None:
        """Return the `tls` argument for connecting a client to this machine's workers."""
        return None if self.files is None else self.files.workers


@dataclass(frozen=True, slots=True)
class _TlsNetwork(Network):
    """A network whose outgoing connections use TLS."""

    plain: Network
    files: TlsFiles
    to_workers: bool
    allow_plaintext: bool

    @override
    async def listen(self, host: str, port: int) -> Listeners:
        return await self.plain.listen(host, port)

    @override
    async def resolve(self, host: str) -> list[str]:
        return await self.plain.resolve(host)

    @override
    async def open_stream(self, host: str, port: int) -> trio.abc.HalfCloseableStream:
        return await self._open(host, partial(self.plain.open_stream, host, port))

    async def _open(self, host: str, dial: Dial) -> trio.abc.HalfCloseableStream:
        try:
            return await self._open_tls(host, dial)
        except (TlsError, ValueError) as error:  # ValueError: TLS does not allow the host name.
            raise OSError(str(error)) from None
        except trio.BrokenResourceError:
            # A node without TLS takes the handshake for a bad frame, and disconnects.
            if self.allow_plaintext:
                return await dial()
            raise OSError(
                "it closed the connection during the TLS handshake; check that it has tls_cert"
            ) from None

    async def _open_tls(self, host: str, dial: Dial) -> TlsStream:
        if not self.to_workers:
            return await self._handshake(self.files.current.peers, host, dial)
        with suppress(TlsError):
            return await self._handshake(self.files.workers, host, dial)
        await self.files.reload()  # The worker may have seen a renewal before this process.
        return await self._handshake(self.files.workers, host, dial)

    async def _handshake(self, context: ssl.SSLContext, host: str, dial: Dial) -> TlsStream:
        session = TlsSession(context, host, host)
        transport = await dial()
        stream = TlsStream(transport, session)
        try:
            await stream.handshake()
        except BaseException:
            await trio.aclose_forcefully(transport)
            raise
        if isinstance(transport, Stream) and transport.redial is not None:
            stream.redial = partial(self._open, host, transport.redial)
        return stream
