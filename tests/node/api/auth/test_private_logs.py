"""A job's text is in no log or metric of a node. They need no grant to read, and cannot be erased."""

import logging

import pytest
import trio

from chronosdb.client import Conflict
from chronosdb.node.api.access import Credentials
from chronosdb.node.configuration.config import Address
from tests.support.http_api import Api
from tests.support.secured import ADMIN_TOKEN, secured_broker

SECRET = "correct-horse"
G = "/topics/t/groups/g"


@pytest.fixture
async def secured(autojump_clock, caplog):
    caplog.set_level(logging.DEBUG, "chronosdb.node")
    async with secured_broker(autojump_clock, http=Address("127.0.0.1", 8080)) as (node, db):
        await db.update_topic("t", max_attempts=2)
        yield node, db


async def shown(node, caplog):
    """Return the log and the metrics, once the dead letters have been moved."""
    await trio.sleep(5)
    _, _, metrics = await node.node._health.respond("/metrics", Credentials(ADMIN_TOKEN))
    assert "moved the event" in caplog.text
    assert b"chronosdb_" in metrics
    return caplog.text + metrics.decode()


async def test_what_the_python_client_sends(secured, caplog):
    node, db = secured
    job = {"json": {"password": SECRET}, "meta": {"h": SECRET}}
    await db.schedules.put("s", "t", every="1d", json=job)
    await db.publish("t", message_id="later", after="1d", replace=True, **job)
    with pytest.raises(Conflict):
        await db.publish("t", json=SECRET, message_id="later")
    await db.publish("t", **job)
    await db.publish("t", **job)
    async with db.consume("t", group="g", mode="shared") as events:
        first = await anext(events)
        first.progress(SECRET)
        first.report("succeeded", result=SECRET)
        for _ in range(2):
            await (await anext(events)).nack(0, SECRET, error=ValueError(SECRET))
    text = await shown(node, caplog)
    assert SECRET not in text
    assert "attempts: ValueError" in text
    assert [SECRET in one.reason async for one in db.dlq.list("t")] == [True]


async def test_what_arrives_over_http(secured, caplog):
    node, _ = secured
    api = Api(node, token=ADMIN_TOKEN)
    job = {"json": {"password": SECRET}, "meta": {"h": SECRET}}
    await api.put("/schedules/s", topic="t", every="1d", json=job)
    await api.post("/topics/t/events", 400, json=SECRET, at=SECRET[:3])
    for _ in range(3):
        await api.post("/topics/t/events", **job)
    pulled = (await api.post(G + "/pull", limit=3, wait=1))["events"]
    done, failed, rejected = ([one["receipt"]] for one in pulled)
    await api.post(G + "/report", 204, receipts=done, status="succeeded", result=SECRET)
    await api.post(G + "/report", 204, receipts=failed, status="failed", reason=SECRET)
    await api.post(G + "/nack", 204, receipts=rejected, dead_letter=True, reason=SECRET)
    assert SECRET not in await shown(node, caplog)
