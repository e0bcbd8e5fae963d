"""Packed retries: equal to a dictionary, small, and bounded in number."""

import tracemalloc
from random import Random

import numpy as np
import pytest

from chronosdb.sched import (
    RETRY_ROW,
    Cursor,
    Grant,
    GroupQueue,
    Retry,
    RetryPolicy,
    RetryTable,
    retry_table,
)
from tests.sched.clocks import instant


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_the_table_behaves_like_a_dictionary_while_pages_split_and_join(monkeypatch, seed):
    monkeypatch.setattr(retry_table, "_PAGE_ROWS", 12)
    draw = Random(seed).randrange
    table = RetryTable()
    model = {}
    for step in range(300):
        copy = RetryTable(table)
        before = table.rows().tolist()
        start = draw(300)
        count = draw(1, 30 if step % 2 else 3)
        gone = []
        match draw(5):
            case 0:
                retry = Retry(step, draw(100), 1)
                table.put(start, start + count, retry)
                model |= dict.fromkeys(range(start, start + count), retry)
            case 1:
                rows = [(draw(300), step, draw(100), n) for n in range(count - 1)]
                table.update(np.array(rows, RETRY_ROW))
                model |= {position: Retry(*fields) for position, *fields in rows}
            case 2:
                table.drop(start, start + count)
                gone = range(start, start + count)
            case 3:
                gone = sorted(p for p in model if model[p].due_ms <= count)
                assert table.pop_due(count)["position"].tolist() == gone
            case 4:
                gone = sorted(p for p in model if p < start)[:count]
                assert table.pop_first(count, start) == [(p, model[p]) for p in gone]
        model = {p: retry for p, retry in model.items() if p not in gone}
        assert list(table.items()) == sorted(model.items())
        assert len(table) == len(model)
        assert (start in table) == (start in model)
        assert table.earliest_ms() == min((r.due_ms for r in model.values()), default=None)
        assert copy.rows().tolist() == before


@pytest.mark.long
def test_a_group_opened_with_a_million_retries_takes_21_bytes_for_each():
    rows = np.ones(1_000_000, RETRY_ROW)
    rows["position"] = np.arange(len(rows))
    tracemalloc.start()
    try:
        saved = RetryTable()
        saved.update(rows)
        queue = GroupQueue(RetryPolicy(), Cursor(), saved)
        nbytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert nbytes < 21 * len(rows)
    assert queue.take(1, 1, 2_000_000, instant(0)) == [Grant(1_000_000, 1_000_001, 1)]
