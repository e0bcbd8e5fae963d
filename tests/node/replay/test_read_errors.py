"""Replays on a disk whose reads fail."""

import pytest

from chronosdb.wal import Log
from chronosdb.wal.errors import UnreadableRecord
from chronosdb.wire.errors import ChronosError
from tests.support.in_process import broker


async def test_a_replay_by_fire_time_reports_a_failure_of_its_first_scan(clock, monkeypatch):
    """The look-up finds the FIRE record, and reading it again fails."""

    def unreadable(_log, lsn, *_):
        raise UnreadableRecord(lsn, "injected read error")

    async with broker(clock) as node, node.library(timeout_s=60) as db:
        await db.create_topic("t")
        await db.publish("t", b"x")
        await node.wait(10_000)
        with monkeypatch.context() as patch:
            patch.setattr(Log, "scan", unreadable)
            with pytest.raises(ChronosError, match="injected read error"):
                await anext(db.replay("t", by="fired"))
