"""Following a failure with `chronos`, against a real node that is killed on the way."""

import json
import os
import shlex
import socket

import pytest

from tests.process.harness import TOPIC, chronos, client


@pytest.mark.soak
async def test_an_operator_finds_a_failure_retries_it_and_withdraws_the_rest(start_node):
    node = await start_node()
    async with client(node) as db, db.consume(TOPIC, group="g", mode="shared") as events:
        await db.publish(TOPIC, b"", message_id="a")
        try:
            raise ValueError("\x1b[2J<b>")  # noqa: TRY301
        except ValueError as error:
            await (await anext(events)).nack("1h", error=error)
    await node.kill()
    await node.start()

    told = (await chronos("get", TOPIC, "a", node=node)).out
    assert "g: retrying, attempt 2, due " in told
    assert f"on {socket.gethostname()} (pid {os.getpid()}): ValueError: \\x1b[2J<b>" in told
    assert "  traceback  Traceback (most recent call last):\n" in told
    assert "\x1b" not in told
    listed = json.loads((await chronos("--json", "group", "events", TOPIC, "g", node=node)).out)
    assert listed["outcome"]["failures"][0]["error_type"] == "ValueError"
    assert (await chronos("group", "retry", TOPIC, "g", "a", node=node)).out == "1 event due now\n"
    async with client(node) as db:
        await db.publish(TOPIC, b"", message_id="b")
    cancelled = await chronos("pending", "cancel", TOPIC, "--all", "--queued", node=node)
    assert cancelled.out == "cancelled 1 event\n"
    await node.kill()
    await node.start()

    async with client(node) as db, db.consume(TOPIC, group="g", mode="shared") as events:
        assert (await events.receive(10)).message_id == "a"
        assert (await db.story(TOPIC, "b")).of("g").state == "withdrawn"


@pytest.mark.soak
async def test_an_operator_stops_a_retry(start_node):
    node = await start_node()
    async with client(node) as db, db.consume(TOPIC, group="g", mode="shared") as events:
        await db.publish(TOPIC, b"", message_id="a")
        await (await anext(events)).nack("1h")
        stopped = await chronos("pending", "cancel", TOPIC, "a", "--retries", node=node)
        assert stopped.code == 0
        assert stopped.out == "a: partly cancelled\n"
        assert (await db.story(TOPIC, "a")).of("g").state == "withdrawn"


@pytest.mark.soak
async def test_an_operator_undoes_a_bulk_cancel_with_the_command_that_it_printed(start_node):
    node = await start_node()
    async with client(node) as db:
        for name in ("meant", "a", "b"):
            await db.publish(TOPIC, b"", message_id=name, key="ann's", after=600)
        await db.cancel(TOPIC, "meant")
    cancelled = await chronos("pending", "cancel", TOPIC, "--key", "ann's", node=node)
    await node.kill()
    await node.start()
    _, *undo = shlex.split(cancelled.err.partition("window: ")[2])
    assert (await chronos(*undo, node=node)).out == "restored 2 events\n"
    assert "left alone: 2 events already restored" in (await chronos(*undo, node=node)).out
