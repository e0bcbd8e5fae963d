"""A script that runs `chronosdb.testing` after removing what macOS or Windows lack.

Its arguments are further names to remove from the system's modules.
"""

import asyncio  # noqa: F401 - like trio, it chooses its system calls by platform when imported
import ctypes
import os
import select
import selectors
import signal
import socket
import sys
import time
import urllib.request
from functools import partial
from types import SimpleNamespace

import numpy as np  # noqa: F401
import prometheus_client  # noqa: F401
import pysyncobj  # noqa: F401
import trio
import trio.testing

MISSING = {
    os: "eventfd fdatasync posix_fallocate posix_fadvise pread pwrite preadv pwritev statvfs sysconf"
    " fork register_at_fork geteuid getuid sched_getaffinity O_CLOEXEC O_NOFOLLOW O_DIRECTORY",
    signal: "SIGHUP SIGKILL SIGIO SIGUSR1 SIGQUIT",
    socket: "MSG_DONTWAIT TCP_USER_TIMEOUT TCP_QUICKACK",
    ctypes: "CDLL PyDLL",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime clock_gettime_ns",
    select: "epoll poll",
}


def remove_names() -> None:
    # These two choose other calls on other systems.
    trio._core._io_epoll.select = selectors.select = SimpleNamespace(**vars(select))
    socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)  # Windows has a substitute.
    for module, names in MISSING.items():
        for name in [*names.split(), *sys.argv[1:]]:
            vars(module).pop(name, None)
    sys.modules.update(dict.fromkeys(["plyvel", "plyvel_next", "fcntl", "resource"]))


def use_local_node() -> None:
    from chronosdb.client.sync import connect  # noqa: PLC0415
    from chronosdb.testing import LocalNode  # noqa: PLC0415

    with LocalNode() as node:
        with connect(node.address, timeout=30) as db:
            db.create_topic("t")
            db.publish("t", b"")
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        direct.open(f"{node.url}/api/v1/topics/t", timeout=30).close()


async def use_broker() -> None:
    from chronosdb.testing import Broker  # noqa: PLC0415

    async with Broker() as broker, broker.connect() as db:
        await db.create_topic("t")
        await db.publish("t", b"hello", after=86_400)
        await broker.crash()
        await broker.restart()
        await broker.advance(days=1)
        async with db.consume("t", group="g") as events:
            sys.stdout.write((await anext(aiter(events))).payload.decode())


if __name__ == "__main__":
    remove_names()
    trio.run(use_broker, clock=trio.testing.MockClock(autojump_threshold=0))
    use_local_node()
