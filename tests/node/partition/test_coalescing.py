"""Small publishes of one write group become one record; nothing else about them changes."""

from collections.abc import Sequence
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.node.partition.stored import records
from chronosdb.node.partition.stored.reader import Stored
from chronosdb.node.partition.stored.records import Kind
from chronosdb.node.partition.writing.coalescing import COALESCED_BYTES, Published, coalesce
from chronosdb.wal import Draft
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict
from tests.support.partition_log import open_log
from tests.support.raw_client import event

#: A write group: (event count, payload size) per publish, or None for another kind of record.
GROUPS = st.lists(
    st.none() | st.tuples(st.integers(1, 3), st.sampled_from([1, 100, COALESCED_BYTES // 2])),
    max_size=12,
)
SETTLED = Draft(kind=Kind.SETTLE, ts_ms=5, body=(b"x",), epoch=7)


def written(group: Sequence[tuple[int, int] | None]) -> tuple[list[Draft], list[Published]]:
    """Build the drafts and batches of a write group, with offsets from 100."""
    drafts: list[Draft] = []
    published: list[Published] = []
    offset = 100
    for one in group:
        if one is None:
            drafts.append(SETTLED)
            continue
        count, size = one
        rows = [Row(b"e%d" % (offset + i), offset, b"", b"", bytes(size)) for i in range(count)]
        stored = Stored(EventBatch(encode_batch(rows)), offset, 5)
        drafts.append(records.publish(stored.batch, 5, 7))
        published.append((stored, stored.ids()))
        offset += count
    return drafts, published


def events(published: Sequence[Published]) -> list[tuple[int, bytes, int, bytes]]:
    return [
        (stored.start + i, message_id, stored.batch.due[i], stored.batch.payload(i))
        for stored, _ in published
        for i, message_id in enumerate(stored.batch.ids())
    ]


@pytest.mark.long
@given(GROUPS)
def test_coalescing_preserves_events_and_order(group):
    drafts, published = written(group)
    joined_drafts, joined = coalesce(drafts, published)
    assert events(joined) == events(published)
    assert all(ids == stored.ids() for stored, ids in joined)
    bodies = [draft.body[0] for draft in joined_drafts if draft.kind == Kind.PUBLISH]
    assert bodies == [stored.batch.blob for stored, _ in joined]
    assert sum(draft.offsets for draft in joined_drafts) == sum(d.offsets for d in drafts)
    kinds = [draft.kind for draft in joined_drafts]
    assert kinds.count(Kind.SETTLE) == group.count(None)


@pytest.mark.long
@given(GROUPS)
def test_adjacent_publishes_stay_separate_only_if_too_large_together(group):
    drafts, _ = coalesce(*written(group))
    for first, second in pairwise(drafts):
        if first.kind == second.kind == Kind.PUBLISH:
            assert len(first.body[0]) + len(second.body[0]) > COALESCED_BYTES


async def test_each_publish_of_a_coalesced_record_gets_its_own_response(node, client):
    due_ms = node.now_ms + 9000
    await client.publish(event("taken", due_ms, b"before"))
    ids = ["first", "a", "taken", "b", "a", "c"]
    with node.threads.held("_write"):
        requests = [await client.publish_later(event(name, due_ms)) for name in ids]
        await node.wait(1)
    responses: list[object] = []
    for request in requests:
        try:
            response = await client.reply(request)
        except Conflict as error:
            responses.append(type(error))
        else:
            assert isinstance(response, m.Published)
            responses.append((response.first_offset, response.duplicates))
    assert responses == [(1, b""), (2, b""), Conflict, (3, b""), (2, b"\x01"), (4, b"")]
    assert (await client.get("b")).offset == 3
    await node.stop()
    published = [r.offsets for r in open_log(node.disk).scan() if r.kind == Kind.PUBLISH]
    assert sum(published) == 5
    assert len(published) < 5


@pytest.mark.parametrize("size", [1, 16_000, 20_000])
@pytest.mark.parametrize(
    ("requests", "offsets"),
    [
        ("a b c d e f", [1, 2, 3, 4, 5, 6]),
        ("a b a", [1, 2, 1]),
        ("a bc d b", [1, 2, 4, 2]),
        ("a b c d e a", [1, 2, 3, 4, 5, 1]),
    ],
)
async def test_publishes_of_the_same_write_group_keep_their_order_and_are_deduplicated(
    node, client, size, requests, offsets
):
    with node.threads.held("_write"):
        await client.publish_later(event("first"))
        await node.wait(1)
        sent = [
            await client.publish_later(*(event(name, payload=bytes(size)) for name in names))
            for names in requests.split()
        ]
        await node.wait(1)
    assert [(await client.reply(request)).first_offset for request in sent] == offsets
