"""Helpers for tests that run real node processes and the real CLI."""

import http.client
import re
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from bench.host import free_ports
from chronosdb.client import Client, Event, connect
from chronosdb.node.commands.demo.audit import Evidence, gather, read_histories
from chronosdb.node.commands.demo.ledger import Ledger
from chronosdb.node.commands.demo.node_process import NodeDied, NodeProcess, NodeStuck
from chronosdb.wal import DataDir, OsDisk
from tests.support import partition_log
from tests.support.waiting import until

__all__ = [
    "GROUP",
    "TOPIC",
    "Finished",
    "NodeDied",
    "NodeProcess",
    "NodeStuck",
    "chronos",
    "client",
    "consume",
    "consume_all",
    "events",
    "evidence",
    "free_port",
    "http_get",
    "log_files",
    "now_ms",
    "publish",
    "settled",
]

TOPIC = "orders"
GROUP = "billing"


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def free_port() -> int:
    """Return a loopback port that is currently free."""
    return free_ports(1)[0]


@asynccontextmanager
async def client(node: NodeProcess, timeout_s: float = 20.0) -> AsyncIterator[Client]:
    """Connect to `node` and create the test topic."""
    async with connect(node.address, timeout=timeout_s) as db:
        await db.create_topic(TOPIC)
        yield db


def events(count: int, due_ms: int, prefix: str = "event") -> list[Event]:
    """Return events with distinct ids and the same due time."""
    return [
        Event(payload=f"{prefix} {n} ".encode() * 8, message_id=f"{prefix}-{n}", schedule_ts=due_ms)
        for n in range(count)
    ]


async def publish(db: Client, tally: Ledger, batch: Sequence[Event]) -> None:
    """Publish a batch and record the results in the ledger."""
    tally.expected |= {event.message_id or "": event for event in batch}
    for result in await db.publish_many(TOPIC, batch):
        tally.publish(result)


async def consume(
    db: Client, tally: Ledger, mode: str = "ordered", in_doubt: set[str] | None = None
) -> None:
    """Consume, record and ack events until cancelled.

    A cancelled ack may or may not have reached the log, so its ids are added to `in_doubt`.
    """
    async with db.consume(TOPIC, group=GROUP, mode=mode) as deliveries:
        async for batch in deliveries.batches():
            received_ms = now_ms()
            for event in batch:
                tally.deliver(event, received_ms)
            ids = [event.message_id for event in batch]
            try:
                await batch.ack()
            except trio.Cancelled:
                if in_doubt is not None:
                    in_doubt.update(ids)
                raise
            tally.ack(ids, now_ms())


async def consume_all(db: Client, tally: Ledger, timeout_s: float = 20.0) -> None:
    """Consume until every expected event is acked, or fail after `timeout_s`."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(consume, db, tally)
        with trio.fail_after(timeout_s):
            await settled(tally)
        nursery.cancel_scope.cancel()


async def settled(tally: Ledger) -> None:
    """Wait until every expected event is acked."""
    while not tally.complete:  # noqa: ASYNC110 - any of several tasks may finish last
        await trio.sleep(0.01)


def evidence(node: NodeProcess) -> Evidence:
    """Read and audit the logs of a stopped node."""
    assert not node.running
    directory = DataDir(str(node.data_dir)).partitions
    return gather(read_histories(OsDisk(), directory), GROUP)


def log_files(node: NodeProcess) -> list[Path]:
    """Return the segment files of every partition, oldest first."""
    return sorted(node.data_dir.glob("partitions/*/*.log"))


def empty_journal(node: NodeProcess) -> None:
    """Replay a killed node's journal, so that its log files are the only copy of their records."""
    partition_log.empty_journal(OsDisk(), str(node.data_dir))


async def http_get(address: str, path: str) -> tuple[int, str]:
    """Send a GET request and return the status and body."""

    def get() -> tuple[int, str]:
        connection = http.client.HTTPConnection(address, timeout=20)
        with closing(connection):
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    return await trio.to_thread.run_sync(get)


@dataclass(frozen=True, slots=True)
class Finished:
    """The exit code and output of a command."""

    code: int
    out: str
    err: str


async def chronos(*words: str, node: NodeProcess | None = None, stdin: str = "") -> Finished:
    """Run the installed `chronos` script as a user would, without a terminal."""
    server = ("--server", node.address) if node else ()
    script = str(Path(sys.executable).with_name("chronos"))
    ended = await trio.run_process(
        [script, *server, *words],
        stdin=stdin.encode(),
        capture_stdout=True,
        capture_stderr=True,
        check=False,
        deliver_cancel=_kill,
    )
    return Finished(ended.returncode, ended.stdout.decode(), ended.stderr.decode())


async def _kill(process: trio.Process) -> None:
    process.send_signal(signal.SIGKILL)


class Workers(NodeProcess):
    """A supervisor process, with helpers for observing its workers."""

    def __init__(self, home: Path) -> None:
        self.peers = f"127.0.0.1:{free_ports(3)[0]}"
        self.http = f"127.0.0.1:{free_port()}"
        super().__init__(home / "data", home / "node.log")
        self.ask_for(2)

    def ask_for(self, workers: int) -> None:
        """Set the number of workers for the next start."""
        places = ("--workers-port", "0", "--peer-listen", self.peers, "--http", self.http)
        self.options = ("--workers", str(workers), *places)

    def pids(self) -> dict[str, int]:
        """Return the process ids of this data directory's workers, by name."""
        found = {}
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                match = re.search(f"--data-dir={self.data_dir}/([^\0]+)\0", path.read_text())
                if match:
                    found[match[1]] = int(path.parent.name)
        return found

    async def gone(self) -> None:
        """Wait until no worker is left."""
        await until(lambda: not self.pids(), 5, every_s=0.01)

    async def until_ready(self, *, no: bool = False) -> None:
        """Wait until all workers serve, or until one of them does not."""
        with trio.fail_after(30):
            while (await http_get(self.http, "/ready"))[0] != (503 if no else 200):  # noqa: ASYNC110
                await trio.sleep(0.005)
