"""On SIGTERM or SIGINT, a node drains, syncs and exits with 0, even under load."""

import os
import signal
import subprocess
import sys

import pytest
import trio
from h2.connection import H2Connection
from h2.events import ConnectionTerminated, StreamEnded

from chronosdb.client import ChronosError, Client
from chronosdb.node.commands.demo.ledger import Ledger
from tests.process.conftest import StartNode
from tests.process.harness import client, consume, events, evidence, free_port, now_ms, publish
from tests.support.waiting import until

pytestmark = pytest.mark.long


async def publish_until_refused(db: Client, tally: Ledger, name: str) -> None:
    """Publish batches until one fails, recording the results in the ledger."""
    try:
        for n in range(1_000_000):
            await publish(db, tally, events(50, now_ms(), f"{name}-{n}"))
    except ChronosError:
        return


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_stop_under_load_loses_nothing(
    start_node: StartNode, number: signal.Signals
) -> None:
    """The node exits with 0 within 10 s, and every acknowledged event is in the log once."""
    node = await start_node()
    tally = Ledger()
    async with client(node) as db, trio.open_nursery() as nursery:
        for name in ("left", "right"):
            nursery.start_soon(publish_until_refused, db, tally, name)
        nursery.start_soon(consume, db, tally)
        await trio.sleep(0.5)
        await until(lambda: len(tally.published) > 100)
        assert await node.stop(number, timeout_s=10) == 0
        nursery.cancel_scope.cancel()
    found = evidence(node)
    assert found.violations == []
    assert tally.published.keys() <= found.stored.keys()
    assert found.stored.keys() <= tally.expected.keys()
    assert tally.altered == 0
    assert tally.early == 0
    assert tally.after_ack == 0
    assert found.events - found.unsettled >= len(tally.acked)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_repeated_signals_still_give_a_clean_shutdown(
    start_node: StartNode, number: signal.Signals
) -> None:
    node = await start_node()
    while node.running:
        node.send(number)
        await trio.sleep(0.001)
    assert await node.ended() == 0
    assert "Traceback" not in node.log_text()


#: A service that is signalled in its constructor, before the signal receiver is running.
_ASKED_EARLY = """
import signal, trio
from chronosdb.node.configuration.config import Config
from chronosdb.node.main import run_service

class Service:
    def __init__(self):
        self.stopped = trio.Event()
        signal.raise_signal(signal.{name})

    def stop(self):
        self.stopped.set()

    async def run(self, task_status):
        await self.stopped.wait()

run_service(Config(), Service, trio.TASK_STATUS_IGNORED)
"""


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_a_signal_during_the_start_is_not_lost(name: str) -> None:
    program = _ASKED_EARLY.format(name=name)
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=20, check=False
    )
    assert ended.returncode == 0, ended.stderr
    assert f"stopping on {name}" in ended.stderr


#: A service that is signalled each time that trio closes one of its sockets on the way out.
_ASKED_LATE = """
import signal, socket, trio
from chronosdb.node.configuration.config import Config
from chronosdb.node.main import run_service

def close(self, close=socket.socket.close):
    close(self)
    print("closed")
    signal.raise_signal(signal.SIGTERM)

class Service:
    async def run(self, task_status):
        socket.socket.close = close

run_service(Config(), Service, trio.TASK_STATUS_IGNORED)
"""


def test_a_signal_while_the_event_loop_closes_is_ignored() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", _ASKED_LATE], capture_output=True, text=True, timeout=20, check=False
    )
    assert "closed" in ended.stdout
    assert ended.returncode == 0
    assert ended.stderr == ""


async def test_a_node_starts_with_stderr_closed(start_node: StartNode) -> None:
    """Descriptor 2 points to /dev/null, so no data file can be opened as stderr."""
    node = await start_node(wrapper=("/bin/sh", "-c", 'exec "$@" 2>&-', "sh"))
    assert str(await trio.Path(f"/proc/{node.pid}/fd/2").readlink()) == os.devnull
    assert await node.stop() == 0


@pytest.mark.long
async def test_an_idle_http2_connection_is_told_of_a_stop(start_node: StartNode) -> None:
    host = "127.0.0.1"
    port = free_port()
    node = await start_node("--http", f"{host}:{port}")
    http2 = H2Connection()
    http2.initiate_connection()
    target = {":method": "GET", ":scheme": "http", ":authority": host, ":path": "/api/v1/topics"}
    http2.send_headers(1, list(target.items()), end_stream=True)
    events = []
    async with await trio.open_tcp_stream(host, port) as stream:
        await stream.send_all(http2.data_to_send())
        while not any(isinstance(one, StreamEnded) for one in events):
            events += http2.receive_data(await stream.receive_some())
        assert await node.stop() == 0
        async for data in stream:
            events += http2.receive_data(data)
    [ending] = [one for one in events if isinstance(one, ConnectionTerminated)]
    assert ending.error_code == 0
    assert ending.last_stream_id == 1
