"""The examples and tables of node/FORMAT.md match what the code writes."""

import re
from pathlib import Path
from typing import Final

import pytest
from msgspec.structs import replace

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.records import (
    Kind,
)
from chronosdb.node.partition.views.state import PartitionState
from chronosdb.wal import KeyValue, MemoryKV, Record
from chronosdb.wire import EventBatch, Row, encode_batch
from tests.node.partition.example_log import (
    LOG_ID,
    T_MS,
    example_log,
    example_records,
)

DOCUMENT: Final = (Path(__file__).parents[3] / "node" / "FORMAT.md").read_text()


def examples() -> list[bytes]:
    blocks = re.findall(r"^```hex\n(.*?)^```", DOCUMENT, re.MULTILINE | re.DOTALL)
    return [bytes.fromhex(re.sub("#.*", "", block)) for block in blocks]


def row(record: Record) -> str:
    """Format a record's header as a row of the document's table."""
    fields = (record.ts_ms - T_MS, record.offset, record.offsets, record.position, record.positions)
    return f"| {Kind(record.kind).name} | {' | '.join(map(str, fields))} |"


def stored_views() -> KeyValue:
    """Checkpoint the example log plus a pending event and old ones, and return the store."""
    pending = EventBatch(encode_batch([Row(b"later", T_MS + 9000, b"", b"", b"?")]))
    result = records.FailureNote("billing", records.pack_runs([(1, 2)]), 1, "", False, None, None)
    result = replace(result, outcome="succeeded", result="1")
    log = example_log(
        records.failure(result, T_MS + 1000, 1), records.publish(pending, T_MS + 1000, 1)
    )
    store = MemoryKV()
    state = PartitionState(log, LOG_ID, store, T_MS)
    state.recover()
    state.groups.apply(records.Group("behind", 0), T_MS)
    window = state.prepare_checkpoint()
    state.old.plan(log.next_position)
    state.begin_checkpoint(window).write()
    return store


def test_each_body_is_as_shown():
    written = [b"".join(draft.body) for draft in example_records() if draft.body]
    assert [body.hex(" ") for body in examples()] == [body.hex(" ") for body in written]


def test_each_header_is_as_shown():
    rows = [row(record) for record in example_log().scan()]
    assert [line for line in DOCUMENT.splitlines() if line in rows] == rows


@pytest.mark.parametrize("kind", Kind)
def test_each_kind_is_documented(kind):
    assert re.search(rf"^\| `{kind.name}` \| {kind.value} \|", DOCUMENT, re.MULTILINE)


def test_no_kind_is_left_out_of_the_example():
    written = list(example_log().scan())
    assert {record.kind for record in [*written, *records.flatten(written)]} == set(Kind)


def test_the_views_hold_the_rows_that_are_listed():
    section = DOCUMENT.split("\n## Views\n")[1]
    prefixes = [
        key.encode() for key in re.findall(r"^\| `([a-z:]+)[^`]*` \|", section, re.MULTILINE)
    ]
    keys = [key for key, _ in stored_views().scan()]
    owners = [[p for p in prefixes if key.startswith(p)] for key in keys]
    assert sorted({prefix for found in owners for prefix in found}) == sorted(prefixes)
    assert [key for key, found in zip(keys, owners, strict=True) if len(found) != 1] == []
