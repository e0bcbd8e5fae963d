"""Exercise an installed ChronosDB and each of its libraries: `python -I smoke.py DATA_DIR RUN`.

`.ci/smoke` runs this under different Pythons on one data directory. RUN counts from 0; each run
checks the data of the earlier ones. No test library is needed.
"""

import asyncio
import re
import subprocess
import sys
import urllib.request
from pathlib import Path

import trio

from chronosdb.client import Event, connect, sync
from chronosdb.node.commands.demo.node_process import NodeProcess
from chronosdb.wal import crc

EVENTS_PER_RUN = 1000
YEAR_2100_MS = 4_102_444_800_000


async def check_delivery(address, payload):
    async with connect(address) as db:
        await db.create_topic("now", partitions=1)
        await db.publish("now", payload, after=0.05, meta={"k": "v"})
        async with db.consume("now", group="g") as events:
            event = await anext(aiter(events))
            assert event.payload == payload
            assert event.meta == {"k": "v"}
            await event.ack()


def check_pending(address, run):
    stored = run * EVENTS_PER_RUN
    total = (run + 1) * EVENTS_PER_RUN
    events = [
        Event(payload=b"%d" % n, message_id=str(n), schedule_ts=YEAR_2100_MS + n)
        for n in range(total)
    ]
    with sync.connect(address) as db:
        db.create_topic("later", partitions=2)
        assert db.count_pending("later") == stored
        assert sum(result.duplicate for result in db.publish_many("later", events)) == stored
        assert [row.payload for row in db.pending("later")] == [event.payload for event in events]


def check_command_line(address, run):
    def chronos(*arguments):
        command = [Path(sys.executable).with_name("chronos"), *arguments, "--server", address]
        return subprocess.check_output(command, text=True, timeout=60)

    chronos("topic", "create", "reports")
    chronos(
        "schedule",
        "put",
        f"daily-{run}",
        "reports",
        "x",
        "--cron",
        "0 9 * * *",
        "--tz",
        "Asia/Tokyo",
    )
    assert chronos("schedule", "list").count("daily-") == run + 1


def check_metrics(address):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://{address}/metrics", timeout=30) as response:
        assert b'topic="later"' in response.read()


async def main(data_dir, run):
    assert crc.crc32c is not crc.definition, "google-crc32c lacks its C extension"
    options = ["--http", "127.0.0.1:0", "--log-level", "info"]
    async with NodeProcess(data_dir, data_dir.with_suffix(".log"), options) as node:
        await node.start(timeout_s=120)
        with trio.fail_after(60):
            await check_delivery(node.address, b"trio")
        on_asyncio = asyncio.wait_for(check_delivery(node.address, b"asyncio"), 60)
        await trio.to_thread.run_sync(asyncio.run, on_asyncio)
        await trio.to_thread.run_sync(check_pending, node.address, run)
        check_command_line(node.address, run)
        check_metrics(re.search(r"metrics are at (\S+)", node.log_text())[1])
        assert await node.stop() == 0, node.log_text()
        assert not re.search("rebuilt|Warning|Traceback", node.log_text()), node.log_text()


if __name__ == "__main__":
    trio.run(main, Path(sys.argv[1]), int(sys.argv[2]))
