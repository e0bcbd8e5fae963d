"""TLS for the client's connections."""

import os
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, TypeAlias

import anyio
from anyio.abc import ByteStream

from chronosdb.client.network.addresses import Address
from chronosdb.common.tls import EXTERNAL, TlsSession, client_context, is_tls
from chronosdb.wire.errors import InvalidArgument, TlsError

#: The `tls` argument of `connect`.
Tls: TypeAlias = bool | str | os.PathLike[str] | ssl.SSLContext | None


def check_tls(tls: object) -> ssl.SSLContext | None:
    """Convert the `tls` argument of `connect` to a context, or to None for plaintext."""
    if tls is None or tls is False or tls == EXTERNAL:
        return None
    if tls is True:
        return client_context()
    if isinstance(tls, str | os.PathLike) and tls:
        return client_context(os.fspath(tls))
    if isinstance(tls, ssl.SSLContext) and tls.protocol != ssl.PROTOCOL_TLS_SERVER:
        return tls
    raise InvalidArgument(
        'tls must be True, False, "external", the path of a CA file, or a client-side ssl.SSLContext'
    )


def check_local(host: str, node: Address) -> None:
    """Raise TlsError unless an IP address is this machine's own, so that nobody overhears a token."""
    address = ip_address(host)
    if not (address.is_loopback or address.is_unspecified):
        raise TlsError(
            f"the token was not sent to {node}, because anyone on the network could read it; turn on"
            " TLS (tls=, --tls-ca or CHRONOS_TLS_CA), or say that a mesh or a VPN encrypts the"
            ' connection (tls="external", --tls-external or CHRONOS_TLS_EXTERNAL=1)'
        )


class TlsStream(ByteStream):
    """An encrypted stream for one reader and one writer, created by `start_tls`."""

    def __init__(self, transport: ByteStream, session: TlsSession) -> None:
        self.transport = transport
        self.session = session

    @property
    def extra_attributes(self) -> Mapping[Any, Callable[[], Any]]:
        return self.transport.extra_attributes

    async def receive(self, max_bytes: int = 65536) -> bytes:
        while not (data := self.session.read(max_bytes)):
            if self.session.ended:
                raise anyio.EndOfStream
            self.session.receive_data(await self.transport.receive(max_bytes))
        return data

    async def send(self, item: bytes) -> None:
        await self.transport.send(self.session.encrypt(item))

    async def send_eof(self) -> None:
        await self.transport.send(self.session.close())

    async def aclose(self) -> None:
        await self.transport.aclose()


async def start_tls(transport: ByteStream, context: ssl.SSLContext, node: Address) -> TlsStream:
    """Run the TLS handshake with `node`.

    Raises:
        TlsError: the node does not use TLS, or its certificate cannot be verified.
    """
    session = TlsSession(context, str(node), node.host)
    first = True
    try:
        while not session.handshake():
            await transport.send(session.data_to_send())
            data = await transport.receive()
            if first and not is_tls(data):
                break
            first = False
            session.receive_data(data)
        else:
            await transport.send(session.data_to_send())
            return TlsStream(transport, session)
    except TlsError:
        with suppress(OSError, anyio.BrokenResourceError, anyio.EndOfStream):
            await transport.send(session.data_to_send())  # The node logs this alert.
        raise
    raise TlsError(
        f"{node} does not use TLS; start the node with --tls-cert, or connect without TLS"
        " (no tls=, --tls-ca or CHRONOS_TLS_CA)"
    )
