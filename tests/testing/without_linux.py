"""A script that runs `chronosdb.testing` after removing what macOS or Windows lack."""

import asyncio  # noqa: F401 - like trio, it chooses its system calls by platform when imported
import ctypes
import os
import signal
import socket
import sys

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
}


async def main() -> None:
    for module, names in MISSING.items():
        for name in names.split():
            vars(module).pop(name, None)
    sys.modules.update(dict.fromkeys(["plyvel", "plyvel_next", "fcntl", "resource"]))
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
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
