"""Times, durations and text as users type them, against a real node."""

import os
import pty
import sys
from pathlib import Path

import pytest
import trio

from chronosdb.client.cli.app import run
from chronosdb.client.cli.exits import Exit
from tests.client import typed_program
from tests.process.conftest import StartNode
from tests.process.harness import TOPIC, client, events

pytestmark = pytest.mark.long

YEAR_2100_MS = 4_102_444_800_000


async def test_a_typed_program_runs_and_its_nack_reason_is_not_logged(
    start_node: StartNode,
) -> None:
    node = await start_node()
    with trio.fail_after(60):
        await trio.run_process([sys.executable, "-P", typed_program.__file__, node.address])
    await node.stop()
    assert "moved the event" in node.log.read_text()
    assert "[35m" not in node.log.read_text()


async def test_time_options(start_node: StartNode, capsys: pytest.CaptureFixture[str]) -> None:
    node = await start_node()

    async def chronos(line: str, code: Exit = Exit.OK) -> str:
        words = ["--server", node.address, "--timeout", "1min", *line.split()]
        assert await trio.to_thread.run_sync(run, words) == code
        return "".join(capsys.readouterr())

    async with client(node) as db:
        await db.publish(TOPIC, "山田\u3000太郎", message_id="a", at=YEAR_2100_MS)
    for line, message in {
        "pending cancel orders --start 20300101": "would mean 1970",
        "pending cancel orders --end 1799139600123456789": "nanoseconds",
        "pending cancel orders --start 2030-01-01": "pass --tz",
        "publish orders x --at 20300105": "would mean 1970",
        "group reset orders g --to 20300105": "would mean 1970",
        "dlq purge orders --before 20300105090000": "would mean 2613",
        "schedule preview --every 1h --start 2100-01-01": "pass --tz",
    }.items():
        assert message in await chronos(line, Exit.USAGE)
    await chronos("pending move orders a --at 2100-07-01T09:00 --tz europe/berlin")
    listed = await chronos("pending list orders --start now")
    assert "2100-07-01T07:00:00.000Z  a  山田\u3000太郎" in listed
    assert await chronos("pending count orders --start 1970-01-02 --tz utc") == "1\n"
    preview = await chronos("schedule preview --cron @daily --start 2100-01-01 --tz asia/tokyo")
    assert preview.startswith("2099-12-31T15:00:00.000Z")


async def test_cancelling_many_events_on_a_terminal_asks_first(start_node: StartNode) -> None:
    node = await start_node()
    script = Path(sys.executable).with_name("chronos")
    command = [script, "--server", node.address, "pending", "cancel", TOPIC, "--all"]
    async with client(node) as db:
        await db.publish_many(TOPIC, events(3, YEAR_2100_MS))
        for answer, left in ((b"n\n", 3), (b"y\n", 0)):
            keyboard, terminal = pty.openpty()
            with os.fdopen(keyboard, "r+b", 0) as user, os.fdopen(terminal, "r+b", 0) as tty:
                user.write(answer)
                await trio.run_process(command, stdin=tty, stderr=tty, check=False)
                assert b"Cancel 3 pending events" in user.read(4096)
            assert await db.count_pending(TOPIC) == left
