"""`chronos topic update` and `chronos cluster upgrade` against a real node."""

import json

import pytest

from tests.process.harness import TOPIC, NodeProcess, chronos, client


@pytest.mark.soak
async def test_a_new_node_accepts_an_update_and_keeps_it_after_a_kill(tmp_path):
    async with NodeProcess(tmp_path / "data", tmp_path / "log", ("--http", "off")) as node:
        await node.start()
        status = await chronos("cluster", "upgrade", "status", node=node)
        assert ": finalized" in status.out
        async with client(node):
            changes = ("--set", "ack_timeout_ms=5m", "--set", "acks=all")
            done = await chronos("--json", "topic", "update", TOPIC, *changes, node=node)
        expected = {"ack_timeout_ms": 300_000, "acks": 2}
        assert json.loads(done.out)["settings"] == expected
        await node.kill()
        await node.start()
        async with client(node) as db:  # Creates the topic with its original settings.
            assert (await db.topic(TOPIC)).settings == expected
