"""A real standalone node keeps answering while its fsyncs hang, and says that they do."""

import re
from pathlib import Path

import pytest
import trio

from tests.process.conftest import StartNode
from tests.process.faults_machine import SyncDelay
from tests.process.harness import TOPIC, chronos, client, free_port, http_get


@pytest.mark.soak
@pytest.mark.parametrize("options", [(), ("--async-fsync",)])
async def test_a_hung_fsync_is_reported_everywhere(
    start_node: StartNode, tmp_path: Path, options
) -> None:
    if reason := SyncDelay.missing():
        pytest.skip(reason)
    delay = SyncDelay(tmp_path / "delay")
    http = f"127.0.0.1:{free_port()}"
    node = await start_node("--http", http, *options, wrapper=delay.wrapper("node"))
    async with client(node, timeout_s=60) as db:
        for _ in range(50):  # The journal is then in use.
            await db.publish(TOPIC, b"before")
        delay.set("node", 3600)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(db.publish, TOPIC, b"during")
            nursery.start_soon(db.create_topic, "written-to-raft")
            await trio.sleep(6)
            assert await http_get(http, "/health") == (200, "OK")
            assert await http_get(http, "/ready") == (503, "DISK STALLED")
            _, page = await http_get(http, "/metrics")
            assert 'chronosdb_problem{kind="disk_stalled"} 1' in page
            [waiting_s] = re.findall(
                r"^chronosdb_disk_write_waiting_seconds (.+)", page, re.MULTILINE
            )
            assert float(waiting_s) >= 5
            status = await chronos("--server", node.address, "cluster", "status", "--check")
            assert status.code == 7
            assert "disk_stalled" in status.out
            delay.set("node", 0)
        assert await http_get(http, "/ready") == (200, "READY")
