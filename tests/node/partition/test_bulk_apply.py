"""Applying records in bulk gives the views that applying each gives."""

from random import Random

import numpy as np
import pytest

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.due import Due
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.wal import MemoryKV
from chronosdb.wire.batch import EventBatch, Row, encode_batch
from tests.node.partition.support import FIRST, BarePartition


def drafts(rng):
    """Yield publishes, firings and acks, with a few other records and leaders between them."""
    pending = {}
    unacked = []
    offset = position = now_ms = 0
    for number in range(400):
        now_ms += rng.choice((0, 1, 5000))
        stamp = now_ms, 1 + number // 150
        kind = rng.choices(("publish", "fire", "ack", "cancel"), (10, 8, 10, 1))[0]
        count = rng.choice((1, 1, 1, 3))
        if kind == "ack" and unacked:
            at = unacked.pop(rng.randrange(min(3, len(unacked))))
            yield records.settle("g", records.SettleReason(0), [(at, at + 1)], *stamp)
        elif kind in {"fire", "cancel"} and len(pending) >= count:
            chosen = rng.sample(list(pending), count)
            due = Due(np.array([pending.pop(one) for one in chosen]), np.array(chosen))
            if kind == "cancel":
                yield records.cancel(due.offsets, *stamp)
                continue
            yield records.fire(due, *stamp)
            unacked += range(position, position + count)
            position += count
        else:
            rows = [_row(rng, now_ms) for _ in range(count)]
            pending |= {offset + n: row.due_ms for n, row in enumerate(rows)}
            offset += count
            yield records.publish(EventBatch(encode_batch(rows)), *stamp)


def _row(rng, now_ms):
    due_ms = now_ms + rng.randrange(10**8)
    expires_ms = rng.choice((None, due_ms + 1))
    return Row(
        b"%d" % rng.randrange(500), due_ms, rng.choice((b"", b"k")), b"", b"x", 0, expires_ms
    )


def views(log, apply):
    store = MemoryKV()
    state = PartitionState(log, FIRST.log_id, store, 0)
    state.recover(0)
    apply(state, list(log.scan(0)))
    state.save()
    return list(store.scan(b"")), state.index.events_lsn, state.keys.keyed_lsn


@pytest.mark.parametrize("seed", range(8))
def test_the_checkpoints_are_equal(seed):
    log = BarePartition().log
    log.append([records.group("g", 0, 0, 1), *drafts(Random(seed))])
    log.sync()
    singly = views(log, lambda state, step: list(map(state.apply, step)))
    assert views(log, PartitionState.apply_all) == singly
