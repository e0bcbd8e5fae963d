"""Disk faults: a node waits out a full disk and exits on a failed one."""

import shutil
from pathlib import Path

import pytest
import trio

from chronosdb.client import ChronosError, Client, Overloaded, connect
from chronosdb.node.commands.demo.ledger import Ledger
from tests.process.conftest import StartNode
from tests.process.harness import client, consume, events, evidence, now_ms, publish, settled
from tests.process.small_disk import MIB, small_disk


async def publish_until_refused(db: Client, tally: Ledger, size: int) -> None:
    """Publish batches until the node rejects one, and raise that error."""
    for n in range(10_000):
        await publish(db, tally, events(size, now_ms() + 500, f"batch-{n}"))


@pytest.mark.long
async def test_a_full_disk_stops_publishers_only(start_node: StartNode, tmp_path: Path) -> None:
    """Events still fire and can be acked, and publishing resumes once space is freed."""
    with small_disk(tmp_path / "disk", 16 * MIB) as disk:
        ballast = disk / "ballast"
        ballast.write_bytes(bytes(6 * MIB))
        node = await start_node("--disk-reserve", "4MiB", data_dir=disk / "data")
        tally = Ledger()
        async with client(node) as db, trio.open_nursery() as nursery:
            async with connect(node.address, timeout=1.5) as impatient:
                with pytest.raises(Overloaded, match="no disk space"):
                    await publish_until_refused(impatient, tally, 500)
            refused = tally.expected.keys() - tally.published.keys()
            tally.expected = {i: e for i, e in tally.expected.items() if i not in refused}
            nursery.start_soon(consume, db, tally)
            with trio.fail_after(20):
                await settled(tally)
            ballast.unlink()
            await publish(db, tally, events(10, now_ms(), "after"))
            with trio.fail_after(20):
                await settled(tally)
            nursery.cancel_scope.cancel()
        assert len(tally.published) > 500
        assert await node.stop() == 0
        found = evidence(node)
        assert found.violations == []
        assert found.unsettled == 0
        assert found.stored.keys() == tally.published.keys()
        assert tally.altered == 0
        assert tally.early == 0
        assert tally.after_ack == 0


@pytest.mark.long
async def test_a_failed_fsync_ends_the_node(start_node: StartNode) -> None:
    """The node exits with 1, and every publish that it acknowledged survives."""
    strace = shutil.which("strace")
    if strace is None:
        pytest.skip("strace is not installed")
    node = await start_node()
    tally = Ledger()
    async with client(node):
        pass
    assert await node.stop() == 0
    # With -D the tracer runs as a child, so the started process is the node itself.
    node.wrapper = (
        strace,
        "-D",
        "-f",
        "-qq",
        *("-o", "/dev/null"),
        *("-e", "trace=fdatasync"),
        *("-e", "inject=fdatasync:error=EIO:when=60+"),
    )
    await node.start()

    async def publish_until_the_end(db: Client) -> None:
        with pytest.raises(ChronosError):
            await publish_until_refused(db, tally, 5)

    async with client(node) as db, trio.open_nursery() as nursery:
        nursery.start_soon(publish_until_the_end, db)
        assert await node.ended(60) == 1
        nursery.cancel_scope.cancel()
    assert "Input/output error" in node.log_text()
    assert "rejects all writes" in node.log_text()
    assert "Traceback" not in node.log_text()

    node.wrapper = ()
    answered = {i: tally.expected[i] for i in tally.published}
    assert len(answered) >= 5
    await node.start()
    async with client(node) as db:
        await publish(db, tally, list(answered.values()))
    assert tally.recognised == tally.republished == len(answered)
    assert await node.stop() == 0
    assert evidence(node).violations == []
