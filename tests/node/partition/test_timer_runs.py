"""The catalog of stored timers."""

from math import inf

import numpy as np

from chronosdb.node.partition.stored.due import BEGINNING, NEVER, NOTHING, Due, joined
from chronosdb.node.partition.views.timer_runs import PAGE_TIMERS, Catalog, read
from chronosdb.wal import MemoryKV


def test_a_page_stays_until_its_last_timer_has_fired():
    store = MemoryKV()
    catalog = Catalog()
    numbers = np.arange(2 * PAGE_TIMERS)
    store.write(list(catalog.advance(store, Due(numbers, numbers), 0, lambda due: due)))
    store.write(list(catalog.advance(store, NOTHING, PAGE_TIMERS + 1, lambda due: due)))
    parts, _ = read(store, catalog.readable(), BEGINNING, NEVER, inf)
    assert joined(parts).offsets.tolist() == numbers[PAGE_TIMERS:].tolist()
