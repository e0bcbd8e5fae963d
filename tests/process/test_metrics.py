"""A real node's `/metrics` has the right values and matches docs/metrics.md."""

import re

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from chronosdb.client import Conflict, Event
from tests.process.conftest import StartNode
from tests.process.harness import TOPIC, client, free_port, http_get, now_ms
from tests.tidy.metrics_page import STANDALONE, documented

Labels = frozenset[tuple[str, str]]
Page = dict[tuple[str, Labels], float]

#: Prefixes of the Prometheus client's built-in metrics.
FOREIGN = ("process_", "python_")


def described(text: str) -> dict[str, tuple[str, str, frozenset[str]]]:
    """Return the help text, type and labels of each metric in a scrape."""
    found = {}
    for family in text_string_to_metric_families(text):
        if family.name.startswith(FOREIGN):
            continue
        # The parser strips the `_total` suffix, which is part of the exposed name.
        name = family.name + ("_total" if family.type == "counter" else "")
        labels = {label for sample in family.samples for label in sample.labels} - {"le"}
        found[name] = (family.documentation, family.type, frozenset(labels))
    return found


def numbers(text: str) -> Page:
    """Return the sample values by metric name and labels."""
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def of_topic(page: Page, name: str, **labels: str) -> float:
    return page[f"chronosdb_{name}", frozenset({"topic": TOPIC, **labels}.items())]


async def tell_a_story(start_node: StartNode) -> str:
    """Run a small workload on a new node and return its metrics address.

    Of five events, one is cancelled, one dead-lettered and three acked. There is also one duplicate
    publish and one conflict.
    """
    node = await start_node("--http", "127.0.0.1:0", "--max-attempts", "1")
    async with client(node) as db:
        due_ms = now_ms()
        await db.publish(TOPIC, b"x", message_id="a", at=due_ms)
        await db.publish(TOPIC, b"x", message_id="a", at=due_ms)
        with pytest.raises(Conflict):
            await db.publish(TOPIC, b"y", message_id="a", at=due_ms)
        await db.publish_many(TOPIC, [Event(payload=b"%d" % n) for n in range(3)])
        await db.publish(TOPIC, b"later", message_id="far", after=3600.0)
        async with db.consume(TOPIC, group="g") as events:
            for n in range(4):
                event = await anext(events)
                await (event.nack(reason="no") if n == 0 else event.ack())
        async with db.consume(f"{TOPIC}.dlq", group="g") as letters:
            await (await anext(letters)).ack()
        await db.cancel(TOPIC, "far")
        # The dead letter is stored before the original event is settled.
        while (await db.group(TOPIC, "g")).lag:  # noqa: ASYNC110 - polls the node
            await trio.sleep(0.01)
    found = re.search("health and metrics are at (.+)", node.log_text())
    assert found is not None
    return found[1]


async def until_the_loop_was_measured(address: str) -> None:
    """Wait for the first event loop lag sample, which takes 100 ms."""
    with trio.fail_after(10):
        _, text = await http_get(address, "/metrics")
        while not numbers(text)["chronosdb_event_loop_lag_seconds_count", frozenset()]:
            _, text = await http_get(address, "/metrics")


@pytest.mark.long
async def test_metrics_match_the_workload_and_the_documentation(start_node: StartNode) -> None:
    address = await tell_a_story(start_node)
    await http_get(address, "/api/v1/topics")
    status, text = await http_get(address, "/metrics")
    assert status == 200
    assert described(text) == documented(STANDALONE)
    page = numbers(text)
    assert of_topic(page, "events_published_total") == 5
    assert of_topic(page, "events_duplicate_total") == 1
    assert of_topic(page, "publishes_refused_total", code="conflict") == 1
    assert of_topic(page, "events_fired_total") == 4
    assert of_topic(page, "events_cancelled_total") == 1
    assert of_topic(page, "events_pending") == 0
    assert of_topic(page, "deliveries_total") == 4
    assert of_topic(page, "delivery_lateness_seconds_count") == 4
    assert of_topic(page, "deliveries_settled_total", reason="acked") == 3
    assert of_topic(page, "deliveries_settled_total", reason="dead_lettered") == 1
    assert of_topic(page, "group_lag_events") == 0
    assert of_topic(page, "consumer_group_lag_seconds", group="g") == 0
    assert page["chronosdb_wal_fsync_seconds_count", frozenset()] > 4
    await until_the_loop_was_measured(address)


@pytest.mark.long
async def test_fsync_counts_survive_topic_deletion(start_node: StartNode) -> None:
    """A lower count would look like a restart to the slow-fsync alert."""
    address = f"127.0.0.1:{free_port()}"
    node = await start_node("--http", address)
    name = "chronosdb_wal_fsync_seconds_count", frozenset[tuple[str, str]]()
    async with client(node) as db:
        for _ in range(5):
            await db.publish(TOPIC, b"x")
        before = numbers((await http_get(address, "/metrics"))[1])[name]
        await db.delete_topic(TOPIC)
        after = numbers((await http_get(address, "/metrics"))[1])[name]
    assert after >= before >= 5
