"""The value types of settings, each with a parser and a formatter."""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from chronosdb.node.runtime.resources.cpus import memory_limit, usable_cpus
from chronosdb.wire.limits import NAME_PATTERN
from chronosdb.wire.text import quoted
from chronosdb.wire.units import (
    format_duration,
    format_size,
    parse_duration_ms,
    parse_size_bytes,
)

_TRUE: Final = frozenset({"true", "yes", "on", "1"})
_FALSE: Final = frozenset({"false", "no", "off", "0"})


@dataclass(frozen=True, slots=True)
class Kind:
    """A setting's value type.

    `read` parses text or raises ValueError stating what is allowed; `show` is its inverse. `toml`
    is the value's type in a TOML file.
    """

    metavar: str
    read: Callable[[str], Any]
    show: Callable[[Any], str] = str
    toml: type = str
    #: Whether the value is a list: comma-separated text, a repeated flag or a TOML array.
    is_list: bool = False

    @classmethod
    def list_of(cls, metavar: str, read: Callable[[str], Any]) -> Kind:
        """Return the type of a list, given the parser of one item."""
        return cls(
            f"{metavar},...",
            lambda text: tuple(map(read, text.replace(",", " ").split())),
            lambda items: ",".join(map(str, items)),
            is_list=True,
        )


@dataclass(frozen=True, slots=True)
class Address:
    """A host and port. Port 0 lets the system choose a free port."""

    host: str
    port: int

    @property
    def is_wildcard(self) -> bool:
        """Whether the host is 0.0.0.0 or ::, which can be bound but not connected to."""
        try:
            return ip_address(self.host).is_unspecified
        except ValueError:
            return False

    @property
    def is_loopback(self) -> bool:
        """Whether the address is reachable only from this machine."""
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


#: Node names with their peer addresses.
Nodes = tuple[tuple[str, Address], ...]


def choice(*words: str) -> Kind:
    """Return a value type that accepts one of the lower-case `words`, in any case."""

    def read(text: str) -> str:
        word = text.strip().lower()
        if word not in words:
            raise ValueError(f"{quoted(text)} is not one of: {', '.join(words)}")
        return word

    return Kind("|".join(words), read)


def _read_path(text: str) -> str:
    if not text or "\0" in text:
        raise ValueError("a path must not be empty or contain NUL")
    if not text.startswith("~"):
        return text
    if os.path.lexists(text):
        # An old node's data may be in a folder named "~". Expanding the name would hide it.
        return f"./{text}"
    try:
        return str(Path(text).expanduser())
    except RuntimeError:
        raise ValueError(
            f"{quoted(text)} has no known home directory; write the full path"
        ) from None


def _read_path_or_nothing(text: str) -> str:
    return _read_path(text) if text else ""


def _read_name_or_nothing(text: str) -> str:
    if text and not re.match(NAME_PATTERN, text):
        raise ValueError(
            f'{quoted(text)} is not a name: use only letters, digits, ".", "_" and "-"'
        )
    return text


def _read_integer(text: str) -> int:
    text = text.strip()
    # `int` would also accept "1_0", non-ASCII digits and numbers of any length.
    if not (text.isascii() and text.isdigit() and len(text) <= 18):
        raise ValueError(f"{quoted(text)} is not a whole number, such as 5")
    return int(text)


def cpu_count_or_integer(most: int, bytes_each: int) -> Kind:
    """Return a value type for a whole number, where "auto" is the usable CPUs, up to `most`.

    It is lower if the memory limit does not hold `bytes_each` for so many.
    """

    def read(text: str) -> int:
        if text.strip().lower() == "auto":
            limit = memory_limit()
            held = most if limit is None else max(1, limit // bytes_each)
            return min(usable_cpus(), held, most)
        try:
            return _read_integer(text)
        except ValueError as error:
            raise ValueError(f'{error}, or "auto"') from None

    return Kind("INTEGER|auto", read, toml=int)


def _read_boolean(text: str) -> bool:
    word = text.strip().lower()
    if word not in _TRUE | _FALSE:
        raise ValueError(f"{quoted(text)} is neither true nor false")
    return word in _TRUE


def _show_boolean(value: object) -> str:
    return str(value).lower()


def _read_address(text: str) -> Address:
    host, colon, port = text.strip().rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    # An IPv6 address needs its brackets, or its last group would be taken for a port.
    if not colon or not bare or (":" in host and bare == host):
        raise ValueError(
            f'{quoted(text)} is not HOST:PORT, such as "127.0.0.1:9000" or "[::1]:9000";'
            ' for every address write "0.0.0.0:9000"'
        )
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and int(port) <= 65_535):
        raise ValueError(f"the port of {quoted(text)} is not a number from 0 to 65535")
    try:
        bare.encode("idna")
    except UnicodeError:
        raise ValueError(
            f"{quoted(bare)} is not a valid host: each part between dots must have 1 to 63 characters"
        ) from None
    return Address(bare, int(port))


def read_dialled(text: str) -> Address:
    """Parse an address to connect to; raise ValueError if it is malformed, wildcard or port 0."""
    address = _read_address(text)
    if address.is_wildcard or not address.port:
        raise ValueError(
            f"{quoted(text)} is not a connectable address: give a specific host and port"
        )
    return address


def _read_address_or_off(text: str) -> Address | None:
    return None if text.strip().lower() == "off" else _read_address(text)


def _show_address_or_off(address: Address | None) -> str:
    return "off" if address is None else str(address)


def _read_address_or_nothing(text: str) -> Address | None:
    return _read_address(text) if text else None


def _show_address_or_nothing(address: Address | None) -> str:
    return "" if address is None else str(address)


def read_nodes(text: str) -> Nodes:
    """Parse a node list such as "n1=host1:9001,n2=host2:9001", or raise ValueError."""
    nodes: dict[str, Address] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, equals, address = part.partition("=")
        if not equals or not re.match(NAME_PATTERN, name):
            raise ValueError(f'{quoted(part)} is not NAME=HOST:PORT, such as "n1=10.0.0.1:9001"')
        if name in nodes:
            raise ValueError(f"node {quoted(name)} is given twice")
        nodes[name] = read_dialled(address)
    return tuple(nodes.items())


def show_nodes(nodes: Nodes) -> str:
    """Format a node list in the syntax that `read_nodes` parses."""
    return ",".join(f"{name}={address}" for name, address in nodes)


def _read_hosts(text: str) -> tuple[str, ...]:
    hosts = tuple(host.removesuffix(".") for host in text.lower().replace(",", " ").split())
    for host in hosts:
        if not re.fullmatch(r"[a-z0-9._-]+", host):
            raise ValueError(f"{quoted(host)} is not a host name; give no scheme, port or wildcard")
    return hosts


HOSTS: Final = Kind("NAME,...", _read_hosts, ",".join)
NAME_OR_NOTHING: Final = Kind("NAME", _read_name_or_nothing)
PATH: Final = Kind("PATH", _read_path)
PATH_OR_NOTHING: Final = Kind("PATH", _read_path_or_nothing)
INTEGER: Final = Kind("INTEGER", _read_integer, toml=int)
BOOLEAN: Final = Kind("true|false", _read_boolean, _show_boolean, toml=bool)
DURATION: Final = Kind("DURATION", parse_duration_ms, format_duration)
SIZE: Final = Kind("SIZE", parse_size_bytes, format_size)
ADDRESS: Final = Kind("HOST:PORT", _read_address)
ADDRESS_OR_OFF: Final = Kind("HOST:PORT|off", _read_address_or_off, _show_address_or_off)
ADDRESS_OR_NOTHING: Final = Kind("HOST:PORT", _read_address_or_nothing, _show_address_or_nothing)
NODES: Final = Kind("NAME=HOST:PORT,...", read_nodes, show_nodes)
