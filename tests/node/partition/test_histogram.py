"""Histogram counts, and the disk monitor's log messages."""

import logging
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.node.partition.writing.counters import DiskCounters
from chronosdb.node.partition.writing.disk_monitor import DiskMonitor
from chronosdb.node.partition.writing.histogram import Histogram

BOUNDS = (1, 5, 20)
VALUES = st.lists(st.integers(-5, 40), max_size=30)


def counted(values: list[int]) -> list[int]:
    edges = [float("-inf"), *BOUNDS, float("inf")]
    return [sum(low < value <= high for value in values) for low, high in pairwise(edges)]


@pytest.mark.long
@given(batches=st.lists(VALUES, max_size=4), single=VALUES)
def test_values_are_counted_at_the_first_bound_that_they_do_not_exceed(batches, single):
    one = Histogram(BOUNDS)
    other = Histogram(BOUNDS)
    for batch in batches:
        one.add_many(np.array(batch, dtype=np.int64))
    for value in single:
        other.add(value)
    one.merge(other)
    everything = [*single, *(value for batch in batches for value in batch)]
    assert one.counts == counted(everything)
    assert one.total == sum(everything)


async def test_a_slow_disk_is_reported_once_a_minute(caplog, clock):
    counters = DiskCounters(sync_s=Histogram((1.0,)))
    monitor = DiskMonitor("partition orders/3", counters)
    logged = []
    with caplog.at_level(logging.WARNING):
        for takes_s in (0.5, 2.0, 50.0, 9.0, 3.0):
            clock.jump(takes_s)
            caplog.clear()
            monitor.synced(takes_s)
            logged.append(caplog.messages)
    assert counters.sync_s.counts == [1, 4]
    assert [len(messages) for messages in logged] == [0, 1, 0, 0, 1]
    assert logged[1] == [
        "partition orders/3: an fsync took 2.0 s, delaying acks. Is the disk failing or shared?"
    ]


def test_a_full_disk_is_reported_when_it_begins_and_when_it_ends(caplog):
    monitor = DiskMonitor("partition orders/3", DiskCounters())
    with caplog.at_level(logging.INFO):
        monitor.stored()
        for _ in range(3):
            monitor.full()
        monitor.stored()
        monitor.stored()
    assert caplog.messages == [
        "partition orders/3: the disk is full; refusing publishes, but not consumer acks",
        "partition orders/3: there is disk space again",
    ]
