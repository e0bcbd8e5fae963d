"""Measure how long writes pause when a leader of three nodes crashes, is stopped, or freezes."""

import os
import signal
import time
from functools import partial
from itertools import pairwise
from random import uniform
from threading import Timer
from typing import Final

from bench.case import Case, Figures, Piece
from bench.errors import BenchError
from bench.lab import Lab
from bench.node_process import addresses
from chronosdb.client import ChronosError, sync

TOPIC: Final = "orders"
_FAULTS: Final = {"crash": signal.SIGKILL, "stop": signal.SIGTERM, "freeze": signal.SIGSTOP}
_INTERVAL_S: Final = 0.01
#: The caller goes on for this long after the signal, because a later step may pause it again.
_AFTER_S: Final = 5.0


def piece(count: int = 12) -> Piece:
    """Build the cases, with `count` partitions. Each run has a new cluster."""
    shapes = [*((fault, count) for fault in _FAULTS), ("crash", 4 * count)]
    cases = [
        Case(f"{fault}, {partitions:,} partitions", partial(_measure, fault, partitions))
        for fault, partitions in shapes
    ]
    title = (
        "pause: the longest time between two acks of one caller, when the node that leads Raft"
        " and a third of the partitions gets kill -9, SIGTERM or SIGSTOP"
    )
    return Piece("pause", title, cases, runs=5)


def _measure(fault: str, partitions: int, lab: Lab) -> Figures:
    try:
        with lab.cluster(3) as nodes, sync.connect(addresses(nodes), timeout=60) as db:
            db.create_topic(TOPIC, partitions, replication=3)
            db.cluster.transfer("n0")
            _publish_for(db, 1)  # This opens the partitions and the connections.
            delay_s = uniform(0.5, 1.5)  # Any moment between two heartbeats.
            strike = Timer(delay_s, os.kill, (nodes[0].pid, _FAULTS[fault]))
            strike.start()
            try:
                acked_s = _publish_for(db, delay_s + _AFTER_S)
            finally:
                strike.cancel()
            stored = {event.message_id for event in db.pending(TOPIC)}
    except ChronosError as error:
        raise BenchError(f"the client failed: {type(error).__name__}: {error}") from None
    return {
        "pause s": max(later_s - earlier_s for earlier_s, later_s in pairwise(acked_s.values())),
        "missing": len(acked_s.keys() - stored),
    }


def _publish_for(db: sync.SyncClient, seconds: float) -> dict[str, float]:
    """Publish one event at a time, and return the time of each ack by the event's id."""
    acked_s = {}
    until_s = time.monotonic() + seconds
    while time.monotonic() < until_s:
        sent = db.publish(TOPIC, b"x" * 256, after="1h")
        acked_s[sent.message_id] = time.monotonic()
        time.sleep(_INTERVAL_S)
    return acked_s
