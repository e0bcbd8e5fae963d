"""Measure the cost of pending events by their number: list, insert, cancel, memory and restart."""

import time
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Final

import numpy as np

from bench.cancelling import cancel
from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.host import free_ports
from bench.lab import Lab
from bench.load import Load
from bench.memory import Memory
from bench.node_process import NodeProcess
from bench.pieces.dashboard import slowest_view_s
from bench.publishing import publish
from bench.receiving import list_pending, until_state
from bench.reminders import PARTITIONS, TOPIC, YEAR_MS, Reminders, filled_home, restart_s
from bench.usage import Usage
from chronosdb.client import connect

LISTED: Final = 50_000
INSERTED: Final = 20_000
CANCELLED: Final = 200
KILLS: Final = 3


def piece(count: tuple[int, ...] = (1_000_000, 10_000_000)) -> Piece:
    """Build a case for each number of pending events."""
    return Piece(
        "pending",
        f"pending: reminders over a year; count half, list the first {LISTED:,}, insert {INSERTED:,},"
        f" cancel {CANCELLED:,}; the median of {KILLS} restarts after kill -9, until every partition"
        " takes writes; µs are node CPU per event",
        [Case(f"{each:,} pending", partial(_measure, each)) for each in count],
    )


def _measure(count: int, lab: Lab) -> Figures:
    http = f"127.0.0.1:{free_ports(1)[0]}"
    with filled_home(lab, count) as (home, stored), NodeProcess(home, ["--http", http]) as node:
        reminders = stored.reminders
        more = Load(TOPIC, INSERTED, reminders.first_ms, YEAR_MS, reminders.count)
        more = replace(more, partitions=PARTITIONS)
        figures = {
            **_list(lab, node, min(LISTED, count)),
            "count s": lab.run(_count_half, node.address, reminders),
            "slowest view s": slowest_view_s(http),
            **_change(lab, node, more),
            "restart s": median(restart_s(lab, node) for _ in range(KILLS)),
        }
        kept = replace(more, first=more.first + CANCELLED, count=INSERTED - CANCELLED)
        lab.run(until_state, node.address, TOPIC, kept.edge_ids(), "pending")
        node.wait_until_idle()
        memory = Memory.of(node.pid)
        return {
            **figures,
            "fill own MB": stored.fill_memory.own_bytes / 1e6,
            "fill mapped MB": stored.fill_memory.mapped_bytes / 1e6,
            "restart own MB": memory.own_bytes / 1e6,
            "restart mapped MB": memory.mapped_bytes / 1e6,
        }


async def _count_half(address: str, reminders: Reminders) -> float:
    """Count the events of half a year, check the result, and return the seconds that it took."""
    start_ms = reminders.first_ms + 1
    end_ms = start_ms + YEAR_MS // 2
    numbers = np.arange(reminders.count)
    due_ms = reminders.due_ms(numbers[~reminders.is_cancelled(numbers)])
    expected = ((start_ms <= due_ms) & (due_ms < end_ms)).sum()
    async with connect(address, timeout=120) as db:
        began_s = time.monotonic()
        if (found := await db.count_pending(TOPIC, start=start_ms, end=end_ms)) != expected:
            raise BenchError(f"counted {found:,} of {expected:,} events")
        return time.monotonic() - began_s


def _list(lab: Lab, node: NodeProcess, rows: int) -> Figures:
    node.wait_until_idle()
    usage = Usage(node)
    spent = lab.run(list_pending, node.address, TOPIC, rows)
    cost = usage.figures(rows)
    return {
        "list s": spent.wall_s,
        "list node CPU s": cost["node CPU µs/event"] * rows / 1e6,
        "list read B/B": cost["read B/B"],
    }


def _change(lab: Lab, node: NodeProcess, more: Load) -> Figures:
    before_s = node.cpu_s()
    lab.run(publish, node.address, more)
    inserted_s = node.cpu_s()
    lab.run(cancel, node.address, TOPIC, more.message_ids(CANCELLED))
    return {
        "insert µs": (inserted_s - before_s) / INSERTED * 1e6,
        "cancel µs": (node.cpu_s() - inserted_s) / CANCELLED * 1e6,
    }
