"""View corruption stops a running node, and the next start rebuilds the views."""

import os
import signal

import pytest
import trio

from chronosdb.client import ChronosError
from tests.process.harness import TOPIC, client, events, now_ms


def corrupt(table):
    with table.open("r+b") as file:
        file.write(table.read_bytes().replace(b"event-", b"evenT-"))


def truncate(table):
    """Make the mapped pages unreadable, as a bad sector does."""
    os.truncate(table, 0)


async def fail_to_get(db):
    with pytest.raises(ChronosError):
        await db.get(TOPIC, "event-5")


@pytest.mark.parametrize(("damage", "exit_code"), [(corrupt, 1), (truncate, -signal.SIGBUS)])
@pytest.mark.soak
async def test_corruption_found_by_a_request_leads_to_a_rebuild(start_node, damage, exit_code):
    node = await start_node(wrapper=("sh", "-c", 'ulimit -c 0; exec "$@"', "sh"))
    async with client(node) as db:
        await db.publish_many(TOPIC, events(100, now_ms() + 3_600_000))
    await node.stop()
    await node.start()  # LevelDB turns its log into a table.
    async with client(node) as db, trio.open_nursery() as nursery:
        for table in (node.data_dir / "views").glob("*.ldb"):
            damage(table)
        nursery.start_soon(fail_to_get, db)
        assert await node.ended() == exit_code
        nursery.cancel_scope.cancel()
    await node.start()
    assert "rebuilt from the logs" in node.log_text()
    assert ("Bus error" in node.log_text()) == (damage is truncate)
    async with client(node) as db:
        assert (await db.get(TOPIC, "event-5")).state == "pending"
        assert await db.count_pending(TOPIC) == 100
