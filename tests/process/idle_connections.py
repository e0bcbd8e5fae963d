"""Measure the memory cost of idle connections and their effect on publish latency.

    python -m tests.process.idle_connections --connections 10000

Measurements with and without the connections alternate, because host load varies over time. Memory
is the node's resident set, which excludes kernel socket buffers.
"""

from __future__ import annotations

import json
import os
import resource
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median

import click
import trio

from chronosdb.client import Client
from chronosdb.client.network.addresses import parse_addresses
from chronosdb.node.commands.demo.ledger import percentile
from chronosdb.wire import Role, Session
from chronosdb.wire import messages as m
from chronosdb.wire.limits import PROTOCOL_VERSION
from tests.process.harness import TOPIC, NodeProcess, client, now_ms

#: File descriptors reserved for uses other than the idle connections.
_SPARE_FILES = 200
_IN_A_BURST = 500
_YEAR_MS = 366 * 86_400_000
#: The pause between measured publishes.
_PAUSE_S = 0.002
#: An idle node uses less than this fraction of a core.
_QUIET_SHARE = 0.05
_QUIET_S = 0.5
_QUIET_S_MAX = 60.0
#: The interval between a slow sender's bytes.
_DRIBBLE_S = 1.0


@dataclass(frozen=True, slots=True)
class Round:
    """Publish latency in µs with and without idle connections, and memory per connection."""

    p50_without: int
    p99_without: int
    p50_with: int
    p99_with: int
    #: The node's CPU time per publish in µs, which host load does not distort.
    cpu_without: int
    cpu_with: int
    #: The latency of one publish while all idle connections close at once.
    while_leaving: int
    bytes_each: int

    @property
    def p99_moved(self) -> float:
        """The relative increase in p99 latency with idle connections."""
        return self.p99_with / self.p99_without - 1


@dataclass(frozen=True, slots=True)
class Result:
    """The parameters and rounds of an idle connection measurement."""

    connections: int
    greeted: bool
    slow: int
    rounds: list[Round]

    @property
    def bytes_each(self) -> int:
        """Memory per connection in the first round. Later rounds reuse freed memory."""
        return self.rounds[0].bytes_each

    @property
    def p99_moved(self) -> float:
        """The median relative increase in p99 latency over all rounds."""
        return median(one.p99_moved for one in self.rounds)


def raise_file_limit(files: int) -> None:
    """Raise the open file limit to `files`, or fail with click.ClickException."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < files:
        raise click.ClickException(
            f"need {files} open files, but `ulimit -Hn` is {hard}: lower --connections"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, files), hard))


def resident_bytes(pid: int) -> int:
    """Return the resident set size of a process."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * resource.getpagesize()


@asynccontextmanager
async def silent(
    address: str, count: int, *, greeted: bool, slow: int
) -> AsyncIterator[list[socket.socket]]:
    """Open `count` idle connections. The first `slow` of them trickle handshake bytes."""
    (place,) = parse_addresses(address)
    sockets: list[socket.socket] = []
    try:
        while len(sockets) < count:
            for _ in range(min(_IN_A_BURST, count - len(sockets))):
                sockets.append(socket.create_connection(place, timeout=30))
                if greeted:
                    sockets[-1].sendall(
                        Session(Role.CLIENT).send(m.Hello(PROTOCOL_VERSION, "silent"))
                    )
            await trio.sleep(0.1)  # let the node accept them
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_dribble, sockets[:slow])
            yield sockets
            nursery.cancel_scope.cancel()
    finally:
        for one in sockets:
            one.close()


async def _dribble(slow: Sequence[socket.socket]) -> None:
    """Send a 4 KB handshake frame one byte at a time."""
    for byte in (4096).to_bytes(4, "big") + bytes(4096):
        for one in slow:
            one.sendall(bytes([byte]))
        await trio.sleep(_DRIBBLE_S)


def cpu_us(pid: int) -> int:
    """Return the CPU time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * 1_000_000 // os.sysconf("SC_CLK_TCK")


async def quiet(node: NodeProcess) -> None:
    """Wait until the node is idle again after accepting or closing connections."""
    with trio.fail_after(_QUIET_S_MAX):
        while True:
            before_us = cpu_us(node.pid)
            await trio.sleep(_QUIET_S)
            if cpu_us(node.pid) - before_us < _QUIET_SHARE * _QUIET_S * 1e6:
                return


async def cost_of(node: NodeProcess, db: Client, seconds: float) -> tuple[list[int], int]:
    """Return publish latencies and the node's CPU time per publish, in µs."""
    before_us = cpu_us(node.pid)
    took_us = await publish_for(db, seconds)
    return took_us, (cpu_us(node.pid) - before_us) // len(took_us)


async def publish_for(db: Client, seconds: float) -> list[int]:
    """Publish events one at a time and return their latencies in µs."""
    took_us: list[int] = []
    due_ms = now_ms() + _YEAR_MS
    until_s = trio.current_time() + seconds
    while (began_s := trio.current_time()) < until_s:
        await db.publish(TOPIC, b"x" * 256, at=due_ms)
        took_us.append(int((trio.current_time() - began_s) * 1e6))
        await trio.sleep(_PAUSE_S)
    return took_us


async def one_round(
    node: NodeProcess, db: Client, count: int, seconds: float, *, greeted: bool, slow: int
) -> Round:
    """Measure publishing without idle connections, then with them."""
    without, cpu_without = await cost_of(node, db, seconds)
    before = resident_bytes(node.pid)
    async with silent(node.address, count, greeted=greeted, slow=slow) as sockets:
        await quiet(node)
        bytes_each = (resident_bytes(node.pid) - before) // count
        with_them, cpu_with = await cost_of(node, db, seconds)
        assert all(_still_open(one) for one in sockets[:: max(1, count // 100)])
    began_s = trio.current_time()
    await db.publish(TOPIC, b"x", at=now_ms() + _YEAR_MS)
    leaving_us = int((trio.current_time() - began_s) * 1e6)
    await quiet(node)
    return Round(
        percentile(without, 50),
        percentile(without, 99),
        percentile(with_them, 50),
        percentile(with_them, 99),
        cpu_without,
        cpu_with,
        leaving_us,
        bytes_each,
    )


def _still_open(one: socket.socket) -> bool:
    one.setblocking(False)
    try:
        return bool(one.recv(4096))  # A Welcome message, or b"" at EOF.
    except BlockingIOError:
        return True


async def measure(
    directory: Path, count: int, seconds: float, rounds: int, *, greeted: bool, slow: int
) -> Result:
    """Start a node and measure all rounds."""
    options = (
        *("--http", "off", "--max-connections", str(count + 10)),
        # Keep idle connections from timing out during the measurement.
        *("--handshake-timeout", "1h", "--idle-timeout", "1d"),
    )
    node = NodeProcess(directory / "data", directory / "node.log", options)
    async with node:
        await node.start()
        async with client(node) as db:
            await publish_for(db, 1)
            found = [
                await one_round(node, db, count, seconds, greeted=greeted, slow=slow)
                for _ in range(rounds)
            ]
    return Result(count, greeted, slow, found)


@click.command()
@click.option("--connections", type=click.IntRange(min=1), default=10_000, show_default=True)
@click.option("--seconds", type=click.FloatRange(min=0.1), default=5.0, show_default=True,
              help="Seconds of publishing in each half of a round.")  # fmt: skip
@click.option("--rounds", type=click.IntRange(min=1), default=5, show_default=True)
@click.option("--greeted", is_flag=True, help="Complete the handshake before going idle.")
@click.option("--slow", type=click.IntRange(min=0), default=100, show_default=True,
              help="Number of connections that send one byte per second.")  # fmt: skip
@click.option("--out", type=click.Path(path_type=Path), help="Write the result here, as JSON.")
def main(
    connections: int, seconds: float, rounds: int, slow: int, *, greeted: bool, out: Path | None
) -> None:
    """Measure the cost of idle connections. Exit with 1 if it exceeds the targets."""
    raise_file_limit(connections + _SPARE_FILES)
    slow = 0 if greeted else min(slow, connections)
    with tempfile.TemporaryDirectory(prefix="chronos-idle-") as directory:
        work = partial(measure, greeted=greeted, slow=slow)
        result = trio.run(work, Path(directory), connections, seconds, rounds)
    if out:
        out.write_text(json.dumps(asdict(result), indent=2) + "\n")
    for one in result.rounds:
        click.echo(
            f"publish p50 {one.p50_without} → {one.p50_with} µs, p99 {one.p99_without} →"
            f" {one.p99_with} µs ({one.p99_moved:+.0%}), the node's processor time {one.cpu_without} →"
            f" {one.cpu_with} µs; {one.while_leaving / 1000:,.0f} ms while they leave at once;"
            f" {one.bytes_each:,} bytes each"
        )
    kept = result.bytes_each <= 64 * 1024 and result.p99_moved < 0.2
    click.echo(
        f"{connections:,} idle connections{' after a handshake' * greeted}, {slow} of them slow:"
        f" {result.bytes_each / 1024:.1f} KiB each (at most 64), p99 of a publish"
        f" {result.p99_moved:+.0%} (less than +20 %): {'kept' if kept else 'NOT KEPT'}"
    )
    sys.exit(not kept)


if __name__ == "__main__":
    main()
