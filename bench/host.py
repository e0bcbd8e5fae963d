"""Free ports and the memory of processes, for benchmarks and tests."""

import os
import socket
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Final

_RESERVED_MAX: Final = 64
#: The descriptors that hold the ports handed out last.
_reserved: Final = deque[int]()


def free_ports(count: int) -> range:
    """Return `count` consecutive loopback ports that are free, and reserve them."""
    while True:
        with socket.create_server(("127.0.0.1", 0)) as server, suppress(OSError, OverflowError):
            first = server.getsockname()[1]
            for port in range(first + 1, first + count):
                with socket.create_server(("127.0.0.1", port)) as other:
                    _reserve(other)
            _reserve(server)
            break
    for port in (ports := range(first, first + count)):
        _hold(port)
    return ports


def _hold(port: int) -> None:
    """Keep outgoing connections off a port while its server restarts, even after TIME_WAIT."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", port))
        _reserved.append(holder.detach())
    if len(_reserved) > _RESERVED_MAX:
        os.close(_reserved.popleft())


def _reserve(server: socket.socket) -> None:
    """Put a port in TIME_WAIT: the kernel then assigns it to nobody, but a server can bind it."""
    with socket.create_connection(server.getsockname()):
        server.accept()[0].close()


def resident_bytes(pid: int, field: str = "VmRSS") -> int:
    """Return a process's resident memory, or its peak for "VmHWM". Return 0 if it has exited."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return 0
    _, found, rest = status.partition(f"{field}:")
    return int(rest.split()[0]) * 1024 if found else 0
