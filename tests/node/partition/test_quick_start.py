"""A start reads only the end of a log's open segment (I14, I40)."""

from unittest.mock import patch

import pytest
import trio

from chronosdb.wal.index import SparseIndex
from chronosdb.wire.errors import ChronosError

pytestmark = pytest.mark.long

COUNT = 100


async def fill_and_kill(node, db):
    for number in range(COUNT):
        await db.publish("t", bytes(70_000), message_id=f"e{number}", after="100d")
    await trio.sleep(35)
    await db.publish("t", b"last", message_id="last", after="100d")
    [partition] = node.partitions()
    segment = f"{partition.history().log.directory}/{0:020}.log"
    await node.end_process()
    node.disk.abandon()
    return segment


async def test_only_the_last_records_are_scanned(node, db):
    await fill_and_kill(node, db)
    with patch.object(SparseIndex, "add", autospec=True, side_effect=SparseIndex.add) as scanned:
        await node.start()
    assert scanned.call_count < COUNT / 4
    assert len([one async for one in db.replay("t")]) == COUNT + 1


async def test_an_earlier_corrupt_record_is_reported_when_it_is_read(node, db):
    segment = await fill_and_kill(node, db)
    node.disk.flip_bit(segment, 35_000)
    await node.start()
    with pytest.raises(ChronosError, match="corrupt"):
        await db.get("t", "e0")
    assert (await db.get("t", "last")).payload == b"last"
