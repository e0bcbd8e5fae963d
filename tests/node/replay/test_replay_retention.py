"""Replay of a log whose oldest segments are deleted before or during the replay."""

from typing import final

import pytest
from trio.testing import MockClock

from chronosdb.client import Client
from chronosdb.client.replay import source
from chronosdb.node.replay import reader as gather
from chronosdb.node.replay import schedule_scan
from chronosdb.wal.log_reader import LogReader
from chronosdb.wal.record import Point
from chronosdb.wire.errors import NotFound
from tests.support.in_process import START_MS, broker

EVENTS = 40
KEPT_FROM = 20


@final
class FakeRetention:
    """Makes every log appear to start at a given offset, as if retention had trimmed it."""

    def __init__(self) -> None:
        self._whole = LogReader.start.__get__
        self._offset = 0

    def cut(self, offset: int) -> None:
        """Set the apparent first offset; 0 restores the whole log."""
        self._offset = offset

    def start(self, reader: LogReader) -> Point:
        """Replace `LogReader.start`."""
        whole: Point = self._whole(reader)
        offset, self._offset = self._offset, 0  # The lookup needs the whole log.
        try:
            if not offset or reader.tail.offset <= offset:
                return whole
            record = reader.at_offset(offset)
            return Point(record.lsn, record.offset, record.position, record.ts_ms)
        finally:
            self._offset = offset


@pytest.fixture
def retention(monkeypatch: pytest.MonkeyPatch) -> FakeRetention:
    """Install the fake, and reduce read-ahead so that a cut interrupts the replay."""
    monkeypatch.setattr(source, "_AHEAD_BYTES", 1)
    monkeypatch.setattr(source, "_AHEAD_BYTES_MIN", 60)
    monkeypatch.setattr(gather, "READ_BYTES", 60)
    monkeypatch.setattr("chronosdb.node.partition.stored.reader._SMALL_BYTES", 0)
    monkeypatch.setattr(schedule_scan, "_WINDOW", 4)
    fake = FakeRetention()
    monkeypatch.setattr(LogReader, "start", property(fake.start))
    return fake


async def fill(db: Client) -> None:
    await db.create_topic("t")
    for n in range(EVENTS):
        await db.publish("t", b"", message_id=f"e{n}", at=START_MS - 1000 + n)


@pytest.mark.parametrize("by", ["offset", "published", "scheduled", "fired"])
async def test_deletion_during_a_replay_reports_the_oldest_remaining_offset(
    clock: MockClock, retention: FakeRetention, by: str
) -> None:
    async with broker(clock, record_cache_bytes=0) as node, node.library(timeout_s=60) as db:
        await fill(db)
        replay = db.replay("t", by=by)
        first = await anext(replay)
        retention.cut(KEPT_FROM)
        with pytest.raises(NotFound, match=f"stored from offset {KEPT_FROM} and position") as gone:
            [event async for event in replay]
        assert gone.value.details["offset"] == KEPT_FROM
        assert [event async for event in replay] == []
        if by != "scheduled":
            with pytest.raises(NotFound, match="has been deleted"):
                await anext(db.replay("t", by=by, token=first.token))
        retention.cut(0)


@pytest.mark.long
async def test_a_replay_without_a_start_begins_at_the_oldest_event(
    clock: MockClock, retention: FakeRetention
) -> None:
    """A deleted start offset is an error, but an earlier start time is not."""
    async with broker(clock) as node, node.library(timeout_s=60) as db:
        await fill(db)
        retention.cut(KEPT_FROM)
        kept = list(range(KEPT_FROM, EVENTS))
        for by in ("offset", "published", "scheduled", "fired"):
            assert [e.offset async for e in db.replay("t", by=by)] == kept
            start = KEPT_FROM if by == "offset" else 0
            assert [e.offset async for e in db.replay("t", by=by, start=start)] == kept
        with pytest.raises(NotFound, match="begin there, or without a start"):
            await anext(db.replay("t", start=KEPT_FROM - 1))
        retention.cut(0)
