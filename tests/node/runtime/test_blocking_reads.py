"""The check that the event loop reads views only inside an attempt."""

import operator

from chronosdb.node.api.operations import events


async def test_a_read_outside_an_attempt_is_reported(node, db, blocking_reads, monkeypatch):
    await db.publish("t", b"", message_id="a", after=3600)
    await node.restart()
    assert await db.get("t", "a")
    assert not blocking_reads
    monkeypatch.setattr(events, "try_read", operator.call)
    assert await db.get("t", "a")
    assert any("Partition.find" in callers for callers in blocking_reads)
    blocking_reads.clear()
