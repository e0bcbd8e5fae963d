"""Measure the memory of idle connections, and their effect on another client's publishes."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

import anyio

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import Lab
from bench.node_process import NodeProcess
from bench.quantiles import spread
from bench.raw_client import allow_connections
from chronosdb.client import connect
from chronosdb.wire import Role, Session
from chronosdb.wire.limits import PROTOCOL_VERSION
from chronosdb.wire.messages import Hello

TOPIC: Final = "orders"
#: Before the handshake, this many connections send one byte of it per second.
SLOW: Final = 100
_IN_A_BURST: Final = 500


def piece(count: int = 10_000, seconds: float = 5.0) -> Piece:
    """Build the cases. Each run publishes for `seconds` without the connections, then with them."""
    measure = partial(_measure, count, seconds)
    cases = [
        Case("before the handshake", partial(measure, greeted=False)),
        Case("after the handshake", partial(measure, greeted=True)),
    ]
    title = (
        f"connections: single publishes beside {count:,} idle ones; KiB leave out socket buffers"
    )
    return Piece("connections", title, cases, runs=5)


def _measure(count: int, seconds: float, lab: Lab, *, greeted: bool) -> Figures:
    allow_connections(count)
    options = [f"--max-connections={count + 10}", "--handshake-timeout=1h", "--idle-timeout=1d"]
    with lab.home() as home, NodeProcess(home, options) as node:
        lab.run_here(_publish, node, 1)
        alone = lab.run_here(_publish, node, seconds)
        before = node.rss_bytes()
        with ExitStack() as stack:
            sockets = _open(node, count, stack, greeted=greeted)
            node.wait_until_idle()
            size = node.rss_bytes() - before
            beside = lab.run_here(_publish, node, seconds, [] if greeted else sockets[:SLOW])
            if not all(map(_is_open, sockets)):
                raise BenchError("the node closed idle connections")
        leaving = lab.run_here(_publish, node, 1)
    return {
        "p99 ratio": beside["p99 ms"] / alone["p99 ms"],
        "KiB each": size / count / 1024,
        **{f"{name}, {how}": figures[name]
           for name in ("p50 ms", "p99 ms", "node CPU µs")
           for how, figures in (("alone", alone), ("beside", beside))},
        "max ms as they close": leaving["max ms"],
    }  # fmt: skip


def _open(node: NodeProcess, count: int, stack: ExitStack, *, greeted: bool) -> list[socket.socket]:
    host, _, port = node.address.rpartition(":")
    hello = Session(Role.CLIENT).send(Hello(PROTOCOL_VERSION, "idle"))
    sockets = []
    for number in range(1, count + 1):
        sockets.append(stack.enter_context(socket.create_connection((host, int(port)))))
        if greeted:
            sockets[-1].sendall(hello)
        if number % _IN_A_BURST == 0:
            time.sleep(0.1)  # Let the node accept them.
    return sockets


def _is_open(one: socket.socket) -> bool:
    try:
        return bool(one.recv(4096, socket.MSG_DONTWAIT))  # A Welcome, or b"" at the end.
    except BlockingIOError:
        return True


async def _publish(
    node: NodeProcess, seconds: float, slow: Sequence[socket.socket] = ()
) -> Figures:
    """Publish one event at a time. The first one's time includes connecting."""
    took_ms: list[float] = []
    before_s = node.cpu_s()
    began_s = time.monotonic()
    until_s = began_s + seconds
    async with connect(node.address, timeout=60) as db, anyio.create_task_group() as tasks:
        await db.create_topic(TOPIC)
        tasks.start_soon(_dribble, slow)
        while not took_ms or began_s < until_s:
            await db.publish(TOPIC, b"x" * 256, after=86_400)
            took_ms.append((time.monotonic() - began_s) * 1000)
            await anyio.sleep(0.002)
            began_s = time.monotonic()
        tasks.cancel_scope.cancel()
    return spread(took_ms) | {"node CPU µs": (node.cpu_s() - before_s) / len(took_ms) * 1e6}


async def _dribble(slow: Sequence[socket.socket]) -> None:
    for byte in (4096).to_bytes(4, "big") + bytes(4095):
        for one in slow:
            one.sendall(bytes([byte]))
        await anyio.sleep(1)
