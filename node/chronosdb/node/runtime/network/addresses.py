"""Parsing of peer addresses."""


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" or "[v6]:port" into host and port; raise OSError if it is malformed."""
    host, _, port = address.rpartition(":")
    if not host or not port.isascii() or not port.isdigit():
        raise OSError(f"{address!r} is not a host:port address")
    return host.removeprefix("[").removesuffix("]"), int(port)
