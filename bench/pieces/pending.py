"""Measure the cost of pending events by their number: list, insert, cancel, memory and restart."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

from bench.cancelling import cancel
from bench.case import Case, Figures, Piece
from bench.dataset import LARGE, TOPIC, Shape, open_dataset
from bench.lab import Lab
from bench.load import HOUR_MS, Load
from bench.memory import Memory
from bench.node_process import NodeProcess
from bench.publishing import publish
from bench.receiving import list_pending, until_state
from bench.usage import Usage

LISTED: Final = 50_000
INSERTED: Final = 20_000
CANCELLED: Final = 2000


def piece(count: tuple[int, ...] = (1_000_000, LARGE)) -> Piece:
    """Build a case for each number of stored events."""
    return Piece(
        "pending",
        f"pending: list the first {LISTED:,} by due time, insert {INSERTED:,}, cancel {CANCELLED:,},"
        " then kill -9; µs are node CPU per event",
        [Case(f"{each:,} stored", partial(_measure, Shape(each)), Shape(each)) for each in count],
    )


def _measure(shape: Shape, lab: Lab) -> Figures:
    with open_dataset(lab, shape, pending_windows=1 + shape.windows * 3 // 4) as dataset:
        manifest = dataset.manifest
        pending = shape.count - dataset.fire(manifest.used)
        after_all_ms = dataset.window(shape.windows).start_ms
        more = Load(TOPIC, INSERTED, after_all_ms, HOUR_MS, first=dataset.unused_number())
        with dataset.node(crash=True) as node:
            figures = {**_list(lab, node, min(LISTED, pending)), **_change(lab, node, more)}
        with dataset.node() as node:
            kept = replace(more, first=more.first + CANCELLED, count=INSERTED - CANCELLED)
            lab.run(until_state, node.address, TOPIC, kept.edge_ids(), "pending")
            memory = Memory.of(node.pid)
            return {
                "pending": pending,
                **figures,
                "fill own MB": manifest.fill_memory.own_bytes / 1e6,
                "fill mapped MB": manifest.fill_memory.mapped_bytes / 1e6,
                "restart s": node.ready_s,
                "restart own MB": memory.own_bytes / 1e6,
                "restart mapped MB": memory.mapped_bytes / 1e6,
            }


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
