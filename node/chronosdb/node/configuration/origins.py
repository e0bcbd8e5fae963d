"""The syntax of webhook URLs, and of the settings that list their origins and networks."""

import re
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final, NamedTuple, TypeAlias

from chronosdb.node.configuration.setting_kinds import Kind
from chronosdb.wire.text import quoted

Subnet: TypeAlias = IPv4Network | IPv6Network

_PORTS: Final = {"http": 80, "https": 443}
_ANY_PORT: Final = 0
# Stricter than `urlsplit`, which drops line breaks and accepts any host.
_URL: Final = re.compile(
    r"(https?)://(\[[0-9a-f:.]+\]|[a-z0-9._*-]+)(?::([0-9]{1,5}|\*))?([/?][!-\"$-~]*)?",
    re.IGNORECASE | re.ASCII,
)
_LABEL: Final = r"[a-z0-9_-]{1,63}"
#: The last label must not look like a number: resolvers read "0x7f.1" as an address.
_HOST_NAME: Final = re.compile(rf"(\*\.)?({_LABEL}\.)*(?!([0-9]+|0x[0-9a-f]*)\Z){_LABEL}|\*")


class Origin(NamedTuple):
    """A scheme, a lower-case host and a port. In a pattern, the host may start with "*"."""

    scheme: str
    host: str
    port: int

    @property
    def authority(self) -> str:
        """The host and, unless it is the scheme's default, the port."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == _PORTS[self.scheme] else f"{host}:{self.port or '*'}"

    @property
    def host_and_port(self) -> str:
        """The host and the port, as CONNECT names them."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.authority}"

    def covers(self, origin: Origin) -> bool:
        """Return whether this pattern matches an origin."""
        if self.scheme != origin.scheme or self.port not in {_ANY_PORT, origin.port}:
            return False
        is_wild = self.host.startswith("*")
        return origin.host.endswith(self.host[1:]) if is_wild else origin.host == self.host


def split_url(url: str) -> tuple[Origin, str]:
    """Return a URL's origin and its request target, or raise ValueError.

    No error quotes the URL, because it may hold a password or a token.
    """
    origin, target = _split(url)
    if "*" in str(origin):
        raise ValueError("it must name one host and port, without a wildcard")
    return origin, target if target.startswith("/") else f"/{target}"


def _split(url: str) -> tuple[Origin, str]:
    found = _URL.fullmatch(url)
    if found is None:
        if re.match(r"[^/?#]*//[^/?#]*@", url):
            raise ValueError("it must not hold a user name or password")
        raise ValueError(
            "write it like https://api.example.com, without a #fragment; percent-encode spaces"
            " and other characters than ASCII, and give the host in its xn-- form"
        )
    scheme = found[1].lower()
    digits = found[3]
    port = _ANY_PORT if digits == "*" else int(digits or _PORTS[scheme])
    if digits != "*" and not 0 < port <= 65_535:
        raise ValueError("its port must be from 1 to 65535")
    return Origin(scheme, _host(found[2].lower()), port), found[4] or ""


def _host(text: str) -> str:
    with suppress(ValueError):
        return str(ip_address(text.strip("[]")))
    if len(text) > 253 or _HOST_NAME.fullmatch(text) is None:
        raise ValueError(f"{quoted(text)} is neither a host name nor an IP address")
    return text


def _read_origin(text: str) -> Origin:
    try:
        origin, target = _split(text)
    except ValueError as error:
        raise ValueError(f"invalid origin: {error}") from None
    if target not in {"", "/"}:
        raise ValueError(f"an origin has no path; write {origin}, which allows all of its paths")
    return origin


def _read_proxy(text: str) -> Origin | None:
    if not text:
        return None
    try:
        origin, target = split_url(text)
    except ValueError as error:
        raise ValueError(f"invalid proxy: {error}") from None
    if origin.scheme != "http" or target != "/":
        raise ValueError("write the proxy like http://proxy.internal:3128")
    return origin


def _read_subnet(text: str) -> Subnet:
    try:
        return ip_network(text)
    except ValueError:
        raise ValueError(
            f"{quoted(text)} is not an address or a network without host bits, such as 10.2.0.0/16"
        ) from None


ORIGINS: Final = Kind.list_of("ORIGIN", _read_origin)
PROXY: Final = Kind("URL", _read_proxy, lambda origin: "" if origin is None else str(origin))
SUBNETS: Final = Kind.list_of("CIDR", _read_subnet)
