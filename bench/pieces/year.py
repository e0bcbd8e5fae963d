"""Take a full store through crashes, a lost disk, a backup and its restore, and then through its year.

Nodes, clients and commands have their default settings and timeouts, except while the store is filled.
"""

import shutil
import subprocess
import sysconfig
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import anyio
import numpy as np

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import Lab
from bench.load import now_ms
from bench.memory import Memory
from bench.node_process import NodeProcess, addresses
from bench.receiving import BATCH_EVENTS, CREDITS
from bench.reminders import (
    FILL_OPTIONS,
    PARTITIONS,
    TOPIC,
    YEAR_MS,
    Int64s,
    Reminders,
    fill,
    filled_home,
    number_of,
    restart_s,
)
from chronosdb.client import Client, Overloaded, Timeout, connect

RATE: Final = 200
_KILLS: Final = 3
#: The clock moves through the year in this many steps.
_STEPS: Final = 4
#: An event that is due counts as missing if nothing arrives for this long.
_SILENCE_S: Final = 60


def piece(events: int = 10_000_000, seconds: float = 8.0) -> Piece:
    """Build a case for one node, and one for three nodes with three tenths of the events."""
    fewer = events * 3 // 10
    cases = [
        Case(f"1 node, {events:,} pending", partial(_one_node, events, seconds)),
        Case(f"3 nodes, {fewer:,} pending", partial(_three_nodes, fewer, seconds)),
    ]
    title = (
        f"year: reminders under {RATE} single publishes a second; the median of {_KILLS} kills,"
        " a backup and its restore; then the clock moves on until all are received"
    )
    return Piece("year", title, cases, runs=1)


@dataclass(slots=True)
class _Traffic:
    """Publishes further reminders one by one. A publish that fails ends the case."""

    reminders: Reminders
    sent: int = 0
    #: How long each publish of the last period took.
    waits_s: list[float] = field(default_factory=list)

    @contextmanager
    def running(self, lab: Lab, nodes: Sequence[NodeProcess]) -> Iterator[None]:
        """Publish during the block, and wait for the last acks."""
        self.waits_s = []
        began = threading.Event()
        ended = threading.Event()
        with ThreadPoolExecutor(1) as thread:
            done = thread.submit(lab.run_here, self._run, addresses(nodes), began, ended)
            done.add_done_callback(lambda _: began.set())
            began.wait()
            try:
                yield
            finally:
                ended.set()
            done.result()

    async def _run(self, address: str, began: threading.Event, ended: threading.Event) -> None:
        async with connect(address) as db, anyio.create_task_group() as tasks:
            began.set()
            next_s = anyio.current_time()
            while not ended.is_set():
                tasks.start_soon(self._publish, db, self.reminders.count + self.sent)
                self.sent += 1
                next_s += 1 / RATE
                await anyio.sleep_until(next_s)

    async def _publish(self, db: Client, number: int) -> None:
        event = self.reminders.event(number)
        began_s = time.monotonic()
        await db.publish(
            TOPIC, event.payload, at=event.schedule_ts, key=event.key, message_id=event.message_id
        )
        self.waits_s.append(time.monotonic() - began_s)


def _one_node(pending: int, seconds: float, lab: Lab) -> Figures:
    with filled_home(lab, pending) as (home, stored), NodeProcess(home) as node:
        traffic = _Traffic(stored.reminders)
        restarts_s = []
        with traffic.running(lab, [node]):
            for _ in range(_KILLS):
                time.sleep(seconds)
                restarts_s.append(restart_s(lab, node))
        return {"restart s": median(restarts_s), **_back_up_and_receive(lab, [node], traffic)}


def _three_nodes(pending: int, seconds: float, lab: Lab) -> Figures:
    traffic = _Traffic(Reminders.leaving(pending))
    with lab.cluster(3) as nodes:
        figures = {"empty failover s": _fail_over(lab, nodes, traffic, seconds)}
        _restart(lab, nodes, *FILL_OPTIONS)
        fill(lab, addresses(nodes), traffic.reminders)
        _restart(lab, nodes)
        figures["failover s"] = _fail_over(lab, nodes, traffic, seconds)
        with traffic.running(lab, nodes):
            lost, *others = nodes
            lost.kill()
            shutil.rmtree(lost.data_dir)
            time.sleep(5)  # The command refuses a node that the cluster has just heard from.
            began_s = time.monotonic()
            _chronos("--server", addresses(others), "cluster", "replace", *lost.settings, "--yes")
            lost.start()
            lab.run_here(_until_in_sync, nodes)
            figures["new disk in sync s"] = time.monotonic() - began_s
        return {**figures, **_back_up_and_receive(lab, nodes, traffic)}


def _fail_over(lab: Lab, nodes: Sequence[NodeProcess], traffic: _Traffic, seconds: float) -> float:
    """Kill and restart each node. Return the median of the longest publish after each kill."""
    longest_s = []
    for node in nodes:
        lab.run_here(_until_in_sync, nodes)
        with traffic.running(lab, nodes):
            time.sleep(seconds / 2)
            node.kill()
            time.sleep(max(1, seconds / 4))
        longest_s.append(max(traffic.waits_s))
        with traffic.running(lab, nodes):
            node.start()
            lab.run_here(_until_in_sync, nodes)
    return median(longest_s)


def _back_up_and_receive(lab: Lab, nodes: Sequence[NodeProcess], traffic: _Traffic) -> Figures:
    """Replace the nodes' data with a restored backup, and go through the year with that."""
    with lab.home() as backup:
        create = partial(_chronos, "--server", addresses(nodes), "backup", "create", str(backup))
        with traffic.running(lab, nodes):
            figures = {"backup s": create()}
        create()  # This adds the last publishes.
        figures["own MB"] = max(Memory.of(node.pid).own_bytes for node in nodes) / 1e6
        for node in nodes:
            node.kill()
            shutil.rmtree(node.data_dir)
        began_s = time.monotonic()
        for node in nodes:
            _chronos("backup", "restore", str(backup), *node.settings)
    _restart(lab, nodes)
    figures["restore and start s"] = time.monotonic() - began_s
    _wait_until_indexed(nodes)  # As in the months that the clock skips.
    figures["indexed s"] = time.monotonic() - began_s
    return {**figures, **_receive_the_year(lab, nodes, traffic)}


def _receive_the_year(lab: Lab, nodes: Sequence[NodeProcess], traffic: _Traffic) -> Figures:
    reminders = traffic.reminders
    numbers = np.arange(reminders.count + traffic.sent)
    is_wanted = ~reminders.is_cancelled(numbers)
    due_ms = reminders.due_ms(numbers)
    counts = np.zeros(len(numbers), np.int64)
    early = 0
    began_s = time.monotonic()
    for step in range(1, _STEPS + 1):
        until_ms = reminders.first_ms + YEAR_MS * step // _STEPS
        shift_ms = until_ms - now_ms()
        for node in nodes:
            node.shift_ms = shift_ms
        _restart(lab, nodes)
        wanted = int((is_wanted & (counts == 0) & (due_ms < until_ms)).sum())
        found, at_ms = lab.run_here(_receive, addresses(nodes), wanted, until_ms)
        early += int((at_ms + shift_ms < due_ms[found]).sum())
        counts += np.bincount(found, minlength=len(counts))
    if counts[~is_wanted].any():
        raise BenchError("cancelled events were delivered")
    return {
        "year s": time.monotonic() - began_s,
        "received": int(counts.sum()),
        "missing": int((counts[is_wanted] == 0).sum()),
        "twice": int((counts > 1).sum()),
        "early": early,
    }


async def _receive(address: str, wanted: int, until_ms: int) -> tuple[Int64s, Int64s]:
    """Consume until `wanted` events from before `until_ms` have come; return numbers and times."""
    numbers: list[int] = []
    times_ms: list[int] = []
    async with (
        connect(address) as db,
        db.consume(TOPIC, group="year", start="earliest", credits=CREDITS) as events,
        anyio.create_task_group() as acks,
    ):
        batches = events.batches(BATCH_EVENTS)
        with anyio.move_on_after(_SILENCE_S) as silence:
            while wanted > 0:
                batch = await anext(batches)
                silence.deadline = anyio.current_time() + _SILENCE_S
                own = [event for event in batch if event.payload]
                times_ms += [now_ms()] * len(own)
                numbers += (number_of(event.payload) for event in own)
                wanted -= sum(event.schedule_ts < until_ms for event in own)
                acks.start_soon(batch.ack)
    return np.array(numbers, np.int64), np.array(times_ms, np.int64)


def _wait_until_indexed(nodes: Sequence[NodeProcess]) -> None:
    """Wait until the nodes are idle, and have stopped adding index files."""
    seen = None
    while (files := {one for node in nodes for one in node.data_dir.rglob("*.events")}) != seen:
        seen = files
        for node in nodes:
            node.wait_until_idle(timeout_s=120)
        time.sleep(3)


def _restart(lab: Lab, nodes: Sequence[NodeProcess], *options: str) -> None:
    for node in nodes:
        node.kill()
    with ThreadPoolExecutor(len(nodes)) as starters:
        list(starters.map(lambda node: node.start(*options), nodes))
    if len(nodes) > 1:
        lab.run_here(_until_in_sync, nodes)


async def _until_in_sync(nodes: Sequence[NodeProcess]) -> None:
    """Create the topic if need be, and wait until every node has every partition."""
    async with connect(addresses(nodes)) as db:
        while True:
            try:
                await db.create_topic(TOPIC, PARTITIONS)
            except Timeout, Overloaded:  # A restored cluster first rebuilds its views.
                continue
            led = [one for one in await db.cluster.topic(TOPIC) if one.leader]
            if sum(copy.in_sync for one in led for copy in one.copies) == PARTITIONS * len(nodes):
                return
            await anyio.sleep(0.5)


def _chronos(*words: str) -> float:
    """Run a command, and return the seconds that it took."""
    program = Path(sysconfig.get_path("scripts")) / "chronos"
    began_s = time.monotonic()
    done = subprocess.run([program, *words], capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchError(f"`chronos {' '.join(words)}` failed: {done.stderr.strip()}")
    return time.monotonic() - began_s
