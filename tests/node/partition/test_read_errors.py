"""A disk read error fails only the request that needed the data."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from chronosdb.node.runtime import errors
from chronosdb.testing.memory_disk import MemoryFile
from chronosdb.wal import CorruptRecord, UnreadableRecord
from chronosdb.wire.errors import ChronosError
from tests.node.partition.support import HOUR_MS, restart
from tests.support.in_process import START_MS, topic_broker
from tests.support.raw_client import event

pytestmark = pytest.mark.usefixtures("segment_kind")


@contextmanager
def no_reads(*, nbytes: int = 0) -> Iterator[None]:
    """Make every file read of at least `nbytes` fail with EIO."""
    pread = MemoryFile.pread

    def failing(file: MemoryFile, n: int, pos: int) -> bytes:
        if n < nbytes:
            return pread(file, n, pos)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MemoryFile, "pread", failing)
        yield


async def test_a_failed_read_returns_an_error_and_keeps_the_connection(node, client):
    await client.publish(event("a", START_MS + HOUR_MS))
    # Restart to empty the record cache.
    await restart(node, client, "crash")
    with no_reads(), pytest.raises(ChronosError, match="reading the log failed") as raised:
        await client.get("a")
    assert raised.value.code == "internal"
    assert raised.value.retryable is False
    assert (await client.get("a")).state == "pending"
    await client.publish(event("b", START_MS + HOUR_MS))


async def test_a_dead_letter_that_cannot_be_read_waits_and_the_others_do_not(clock):
    async with topic_broker(clock, topic={"max_attempts": 1}, record_cache_bytes=0) as (_, client):
        await client.publish(event("large", payload=bytes(200_000)))
        await client.publish(event("small"))
        await client.subscribe()
        failed = await client.events(2)
        await client.publish(event("evicts the others", START_MS + HOUR_MS))
        await client.subscribe(topic="t.dlq")
        with no_reads(nbytes=200_000):
            for delivery in failed:
                await client.nack(delivery)
            [letter] = await client.drain(10_000)
        assert letter.meta["message_id"] == "small"
        assert (await client.next_event()).meta["message_id"] == "large"


def test_a_client_can_tell_a_failed_read_from_corruption():
    unreadable = errors.from_log_error(UnreadableRecord(84, "the disk cannot be read: I/O error"))
    corrupt = errors.from_log_error(CorruptRecord(84, "its checksum does not match its bytes"))
    assert str(unreadable).startswith("reading the log failed: no valid record at lsn 84")
    assert str(corrupt).startswith("the log is corrupt: no valid record at lsn 84")
