"""The rules that decide which origins and addresses a webhook may call."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final, TypeAlias

import trio

from chronosdb.node.configuration.config import Address, Config
from chronosdb.node.configuration.origins import Origin, Subnet, split_url
from chronosdb.node.runtime.environment import Network
from chronosdb.wire.errors import InvalidArgument

_Ip: TypeAlias = IPv4Address | IPv6Address

_EARLY_CHECK_S: Final = 2.0
_NAT64: Final = ip_network("64:ff9b::/96")
_GLOBAL_UNICAST: Final = ip_network("2000::/3")
#: Reserved networks that `is_global` accepts in some releases of Python.
_RESERVED: Final = tuple(map(ip_network, ("192.0.0.0/24", "192.88.99.0/24", "3fff::/20")))
#: "This host", and the instance metadata services of clouds that are not link-local.
_FORBIDDEN: Final = tuple(
    map(ip_network, ("0.0.0.0/8", "::", "100.100.100.200", "168.63.129.16", "fd00:ec2::254"))
)


class Destinations:
    """Applies `webhook_allow` and `webhook_allow_net`. `own` returns the cluster's addresses."""

    def __init__(
        self, config: Config, network: Network, own: Callable[[], Iterable[Address]]
    ) -> None:
        self._origins = config.webhook_allow
        self._subnets = config.webhook_allow_net
        #: If set, all connections go to it, and it resolves the endpoints' names.
        self.proxy = config.webhook_proxy
        self._network = network
        self._own = own

    @property
    def enabled(self) -> bool:
        """Whether any origin is allowed."""
        return bool(self._origins)

    def refusal(self, origin: Origin) -> str:
        """Return why an origin may not be called, or "" if it is listed."""
        if any(pattern.covers(origin) for pattern in self._origins):
            return ""
        return f"webhooks may not call {origin}; start every node with --webhook-allow {origin}"

    async def check(self, url: str) -> None:
        """Raise InvalidArgument if a new URL is refused. Its host need not resolve yet."""
        try:
            origin, _ = split_url(url)
        except ValueError as error:
            raise InvalidArgument(f"invalid url: {error}") from None
        with trio.move_on_after(_EARLY_CHECK_S), suppress(OSError):
            await self.addresses(origin)

    async def addresses(self, origin: Origin) -> list[str]:
        """Resolve an origin's host, and return those of its addresses that may be called.

        The caller must connect to one of these, because a second lookup could give others. With a
        proxy, these are the proxy's addresses, and the origin's is checked only if it is a literal.

        Raises:
            InvalidArgument: the origin or each of its addresses is refused.
            OSError: the host cannot be resolved.
        """
        if refusal := self.refusal(origin):
            raise InvalidArgument(refusal)
        if self.proxy is None:
            return await self._allowed(origin, await self._resolve(origin.host))
        if (literal := _literal(origin.host)) is not None:
            await self._allowed(origin, [literal])
        return list(map(str, await self._resolve(self.proxy.host)))

    async def _allowed(self, origin: Origin, found: list[_Ip]) -> list[str]:
        refusals = {one: await self._address_refusal(_unwrapped(one), origin) for one in found}
        if all(refusals.values()):
            raise InvalidArgument(f"webhooks may not call {origin}: {refusals[found[0]]}")
        return [str(one) for one, refusal in refusals.items() if not refusal]

    async def _address_refusal(self, address: _Ip, origin: Origin) -> str:
        if address.is_link_local or address.is_multicast or _within(address, _FORBIDDEN):
            return (
                f"{address} is a link-local, multicast, unspecified or cloud metadata address,"
                " which no setting allows"
            )
        if await self._is_own(address, origin.port):
            return "it is a port of this cluster, which no setting allows"
        if _is_public(address) or _within(address, self._subnets):
            return ""
        return (
            f"{address} is not a public address; start every node with --webhook-allow-net"
            f" {ip_network(address)}, or a network that includes it"
        )

    async def _is_own(self, address: _Ip, port: int) -> bool:
        for own in self._own():
            if own.port != port:
                continue
            if own.is_wildcard and address.is_loopback:
                return True
            with suppress(OSError):
                if address in map(_unwrapped, await self._resolve(own.host)):
                    return True
        return False

    async def _resolve(self, host: str) -> list[_Ip]:
        if (literal := _literal(host)) is not None:
            return [literal]
        return list(map(ip_address, await self._network.resolve(host)))


def _literal(host: str) -> _Ip | None:
    with suppress(ValueError):
        return ip_address(host)
    return None


def _unwrapped(address: _Ip) -> _Ip:
    """Return the IPv4 address to which a mapped, 6to4 or NAT64 address leads; else `address`."""
    if isinstance(address, IPv4Address):
        return address
    if address in _NAT64:
        return IPv4Address(address.packed[-4:])
    return address.ipv4_mapped or address.sixtofour or address


def _is_public(address: _Ip) -> bool:
    is_unicast = isinstance(address, IPv4Address) or address in _GLOBAL_UNICAST
    return is_unicast and address.is_global and not _within(address, _RESERVED)


def _within(address: _Ip, subnets: Iterable[Subnet]) -> bool:
    return any(address in subnet for subnet in subnets)
