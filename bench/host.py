"""Free ports and the memory of processes, for benchmarks and tests."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path


def free_ports(count: int) -> range:
    """Return `count` consecutive loopback ports that are currently free."""
    while True:
        with socket.create_server(("127.0.0.1", 0)) as server, suppress(OSError, OverflowError):
            first = server.getsockname()[1]
            for port in range(first + 1, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return range(first, first + count)


def resident_bytes(pid: int, field: str = "VmRSS") -> int:
    """Return a process's resident memory, or its peak for "VmHWM". Return 0 if it has exited."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    _, found, rest = status.partition(f"{field}:")
    return int(rest.split()[0]) * 1024 if found else 0
