"""SIGTERM and SIGINT: drain, sync, exit 0, while publishers and consumers are at work."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest
import trio

from chronosdb.client import ChronosError, Client
from chronosdb.node.commands.demo.ledger import Ledger
from tests.process.conftest import StartNode
from tests.process.harness import client, consume, events, evidence, now_ms, publish


async def publish_until_refused(db: Client, tally: Ledger, name: str) -> None:
    """One batch after the other; what was answered is in the tally."""
    try:
        for n in range(1_000_000):
            await publish(db, tally, events(50, now_ms(), f"{name}-{n}"))
    except ChronosError:
        return


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_stop_under_load_loses_nothing(
    start_node: StartNode, number: signal.Signals
) -> None:
    """The node exits with 0 within 10 s, and everything that was answered is in the log once."""
    node, tally = await start_node(), Ledger()
    async with client(node, timeout_s=3) as db, trio.open_nursery() as nursery:
        for name in ("left", "right"):
            nursery.start_soon(publish_until_refused, db, tally, name)
        nursery.start_soon(consume, db, tally)
        await trio.sleep(0.5)
        assert await node.stop(number, timeout_s=10) == 0
        nursery.cancel_scope.cancel()
    found = evidence(node)
    assert found.violations == []
    assert len(tally.published) > 100
    assert tally.published.keys() <= found.stored.keys()
    assert found.stored.keys() <= tally.expected.keys()
    assert (tally.altered, tally.early, tally.after_ack) == (0, 0, 0)
    assert found.events - found.unsettled >= len(tally.acked)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_signals_on_the_way_out_do_no_harm(
    start_node: StartNode, number: signal.Signals
) -> None:
    """An impatient operator keeps Ctrl-C pressed until the node is gone: still a clean stop."""
    node = await start_node()
    while node.running:
        node.send(number)
        await trio.sleep(0.001)
    assert await node.ended() == 0
    assert "Traceback" not in node.log_text()


#: A service that is asked to stop while it is being made: nobody listens for signals yet.
_ASKED_EARLY = """
import signal, trio
from chronosdb.node.configuration.config import Config
from chronosdb.node.main import live

class Service:
    def __init__(self):
        self.stopped = trio.Event()
        signal.raise_signal(signal.{name})

    def stop(self):
        self.stopped.set()

    async def run(self, task_status):
        await self.stopped.wait()

live(Config(), Service, trio.TASK_STATUS_IGNORED)
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_a_signal_during_the_start_is_not_lost(name: str) -> None:
    """It stops the node as soon as there is something to stop."""
    program = _ASKED_EARLY.format(name=name)
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=20, check=False
    )
    assert ended.returncode == 0, ended.stderr
    assert f"stopping on {name}" in ended.stderr


@pytest.mark.slow
async def test_a_node_runs_where_nobody_listens(start_node: StartNode) -> None:
    """Started with a closed stderr, it gives that number to no file of its own."""
    node = await start_node(wrapper=("/bin/sh", "-c", 'exec "$@" 2>&-', "sh"))
    assert str(await trio.Path(f"/proc/{node.pid}/fd/2").readlink()) == os.devnull
    assert await node.stop() == 0
