"""Measure startup with many pending events: after a crash, a clean stop and loss of views."""

from __future__ import annotations

import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.case import Case, Figures, Piece
from bench.lab import Lab
from bench.load import BEYOND_CACHE, Load
from bench.node_process import NodeProcess
from bench.publishing import publish
from bench.receiving import until_state
from bench.reminders import PARTITIONS, TOPIC, YEAR_MS, filled_home


def piece(events: int = BEYOND_CACHE) -> Piece:
    """Build the case that runs all three kinds of restart on one data directory."""
    title = "restart: seconds from the start of the process until it serves"
    return Piece("restart", title, [Case(f"{events:,} pending", partial(_measure, events))])


def _measure(events: int, lab: Lab) -> Figures:
    with lab.node() as node:
        empty_s = node.ready_s
    with filled_home(lab, events) as (home, stored):
        reminders = stored.reminders
        load = Load(TOPIC, events // 10, reminders.first_ms, YEAR_MS, reminders.count)
        with NodeProcess(home) as node:
            stopped_s = node.ready_s
            lab.run(publish, node.address, replace(load, partitions=PARTITIONS))
        with NodeProcess(home) as node:
            crashed_s = node.ready_s
            _check(lab, node, load)
            stop_s = node.stop()
        _delete_views(home)
        with NodeProcess(home) as node:
            rebuilt_s = node.ready_s
            _check(lab, node, load)
    return {
        "empty s": empty_s,
        "after kill -9 s": crashed_s,
        "after clean stop s": stopped_s,
        "views rebuilt s": rebuilt_s,
        "clean stop s": stop_s,
    }


def _check(lab: Lab, node: NodeProcess, load: Load) -> None:
    """Check that acknowledged events are still pending."""
    lab.run(until_state, node.address, load.topic, load.edge_ids(), "pending")


def _delete_views(home: Path) -> None:
    """Delete the views, forcing a rebuild from the logs."""
    shutil.rmtree(home / "data" / "views")
