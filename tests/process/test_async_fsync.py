"""A real node commits with the kernel's asynchronous fsync, or else with a thread."""

import errno

import pytest
import trio

from chronosdb.client import ChronosError
from tests.process.faults_machine import FakeClock, SyncDelay
from tests.process.harness import TOPIC, client

pytestmark = [
    pytest.mark.skipif(bool(SyncDelay.missing()), reason="needs cc"),
]
WARNING = "asynchronous fsync is unavailable"


@pytest.fixture
def faults(tmp_path):
    return SyncDelay(tmp_path / "faults")


async def publish_some(db, acked):
    for _ in range(30):
        acked.append(await db.publish(TOPIC, b"x", after=3600))


@pytest.mark.long
async def test_a_commit_is_acknowledged_only_after_its_fsync(start_node, faults):
    node = await start_node("--async-fsync", wrapper=faults.wrapper("node"))
    acked = []
    async with client(node) as db, trio.open_nursery() as nursery:
        await publish_some(db, [])
        faults.set("node", 3600)
        nursery.start_soon(publish_some, db, acked)
        await trio.sleep(0.2)
        await db.stats()  # The node keeps answering.
        assert not acked
        faults.set("node", 0)
    assert len(acked) == 30


@pytest.mark.long
async def test_a_failed_fsync_ends_the_node_without_a_retry(start_node, faults):
    """A plain fsync would succeed here, as it can on a real disk that has lost the data."""
    node = await start_node("--async-fsync", wrapper=faults.wrapper("node"))
    acked = []

    async def publish_in_vain(db):
        with pytest.raises(ChronosError):
            await publish_some(db, acked)

    async with client(node) as db:
        await db.publish(TOPIC, b"x")
        if WARNING in node.log_text():
            pytest.skip(WARNING)
        faults.fail("node", "async", errno.EIO)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish_in_vain, db)
            assert await node.ended() == 1
            nursery.cancel_scope.cancel()
    assert len(acked) < 30
    assert "rejects all writes: OSError(5, 'Input/output error')" in node.log_text()
    assert "Traceback" not in node.log_text()


@pytest.mark.long
@pytest.mark.parametrize("call", ["io_setup", "io_submit", "io_getevents"])
async def test_a_forbidden_call_is_logged_once_and_a_thread_takes_over(start_node, faults, call):
    faults.fail("node", call, errno.EPERM)
    node = await start_node("--async-fsync", wrapper=faults.wrapper("node"))
    async with client(node) as db:
        await publish_some(db, [])
    assert node.log_text().count(f"{WARNING} ({call}: Operation not permitted)") == 1


@pytest.mark.long
async def test_without_the_setting_a_node_answers_while_writes_block(start_node, faults):
    """They do on a frozen file system."""
    node = await start_node(wrapper=faults.wrapper("node"))
    acked = []
    async with client(node) as db, trio.open_nursery() as nursery:
        await publish_some(db, [])
        faults.fail("node", "frozen", 1)
        nursery.start_soon(publish_some, db, acked)
        for _ in range(20):
            await db.stats()
        assert not acked
        faults.fail("node", "frozen", 0)
    assert len(acked) == 30


@pytest.mark.long
@pytest.mark.skipif(bool(FakeClock.missing()), reason="needs libfaketime")
async def test_a_thread_commits_to_a_slow_disk_under_libfaketime(start_node, faults, tmp_path):
    faults.set("node", 0.002)
    wrapper = FakeClock(tmp_path / "clock").wrapper + faults.wrapper("node")
    node = await start_node(wrapper=wrapper)
    acked = []
    async with client(node) as db:
        await publish_some(db, acked)
    assert len(acked) == 30
