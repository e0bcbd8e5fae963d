"""The group, dead-letter and topic deletion commands against a real node."""

import json

import pytest
import trio

from chronosdb.client import connect
from tests.process.conftest import StartNode
from tests.process.harness import chronos


@pytest.mark.soak
async def test_dead_letter_and_group_commands(start_node: StartNode) -> None:
    """Dead letters can be listed, redriven and purged, and the group can be reset and deleted."""
    node = await start_node("--max-attempts", "1")
    async with connect(node.address) as db:
        await db.create_topic("orders")
        for n in range(3):
            await db.publish("orders", f"payload {n}".encode(), message_id=f"order-{n}")
        async with db.consume("orders", group="billing") as events:
            for _ in range(3):
                await (await anext(events)).nack(reason="no such account")
            busy = await chronos("group", "delete", "orders", "billing", "--yes", node=node)
            assert busy.code == 5
            assert busy.err.count("\n") == 1
        with trio.fail_after(10):
            while len([x async for x in db.dlq.list("orders")]) < 3:  # noqa: ASYNC110 - another process
                await trio.sleep(0.01)
    shown = await chronos("dlq", "list", "orders", node=node)
    assert shown.out.count("group=billing  1 attempt: no such account\n") == 3
    one = await chronos("dlq", "redrive", "orders", "order-1", node=node)
    assert one.out == "redriven 1 dead letter\n"
    purged = await chronos("dlq", "purge", "orders", "--all", "--yes", "--json", node=node)
    assert json.loads(purged.out) == {"topic": "orders", "purged": 2}
    described = await chronos("group", "show", "orders", "billing", "--json", node=node)
    assert json.loads(described.out)["lag"] == 1
    reset = await chronos("group", "reset", "orders", "billing", "--to", "earliest", node=node)
    assert reset.out.splitlines()[1] == "0\t3\t0\t4"
    for words in (("group", "delete", "orders", "billing"), ("topic", "delete", "orders")):
        assert (await chronos(*words, "--yes", node=node)).code == 0
    gone = await chronos("publish", "orders", "x", node=node)
    assert gone.code == 3
    assert [path.name for path in (node.data_dir / "partitions").iterdir()] == ["2-0"]


@pytest.mark.long
async def test_a_group_is_created_limited_and_paused(start_node: StartNode) -> None:
    node = await start_node()
    async with connect(node.address) as db:
        await db.create_topic("t")
    await chronos("group", "create", "t", "g", "--mode", "fair", node=node)
    await chronos("group", "update", "t", "g", "--rate", "2.5", "--set", "backoff_ms=2s", node=node)
    paused = await chronos("group", "pause", "t", "g", "--reason", "\x1b[2Jwhy", node=node)
    assert "\x1b" not in paused.out
    assert paused.out.endswith("[2Jwhy\nrate          2.5/s\nbackoff_ms    2000\n")


@pytest.mark.long
async def test_consume_joins_a_keyed_group_and_gets_its_retried_letter(
    start_node: StartNode,
) -> None:
    node = await start_node("--max-attempts", "1")
    async with connect(node.address) as db:
        await db.create_topic("orders")
        for name in ("created", "paid"):
            await db.publish("orders", b"", message_id=name, key=b"order-7")
        async with db.consume("orders", group="g", mode="keyed") as events:
            await (await anext(events)).nack()
            await (await anext(events)).ack()
    retried = await chronos("dlq", "retry", "orders", "created", node=node)
    assert retried.out == "retried 1 dead letter\n"
    got = await chronos("consume", "orders", "--group", "g", "--count", "1", "--json", node=node)
    assert json.loads(got.out)["message_id"] == "created"
