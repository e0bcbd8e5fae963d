"""The last hour of activity, which the nodes keep without a viewer."""

import pytest
import trio

from chronosdb.node.api.access import Credentials
from chronosdb.node.monitoring import history
from tests.node.frontends.http.support import pulled, report, settle
from tests.support.http_api import Api, cluster_api, publish
from tests.support.secured import ADMIN_TOKEN, secured_broker, token_of


def totals(periods):
    names = ("published", "fired", "acked", "failed")
    return [sum(period[name] for period in periods) for name in names]


@pytest.mark.long
async def test_any_node_counts_each_attempt_once_and_reports_a_lost_share(autojump_clock):
    async with cluster_api(autojump_clock, max_attempts=2, backoff_ms=1) as (api, nodes):
        await publish(api, 9)
        steps = ("ack", 6, {}), ("nack", 2, {"counts": False}), ("nack", 6, {})
        for verb, count, options in steps:
            for _ in range(count):
                [event] = (await api.post("/topics/t/groups/g/pull", limit=1, wait=5))["events"]
                await api.post(
                    f"/topics/t/groups/g/{verb}", 204, receipts=[event["receipt"]], **options
                )
        await trio.sleep(12)
        for _ in nodes.running:
            found = await api.get("/history", topic="t")
            assert totals(found["periods"]) == [9, 9, 6, 6]
            assert found["complete_ms"] < found["periods"][0]["end_ms"]
        await nodes["n2"].kill()
        found = await Api(nodes["n1"]).get("/history")
        assert found["complete_ms"] == found["now_ms"]


@pytest.mark.long
async def test_a_reported_failure_is_no_success(autojump_clock):
    async with cluster_api(autojump_clock) as (api, _):
        first, *others = await pulled(api, 4)
        await settle(api, "ack", [first])
        await report(api, others, "failed", error_type="KeyError")
        await trio.sleep(12)
        assert totals((await api.get("/history"))["periods"]) == [4, 4, 1, 3]


@pytest.mark.long
async def test_an_exception_is_a_failure_even_if_it_uses_no_attempt(autojump_clock):
    async with cluster_api(autojump_clock) as (api, _):
        await publish(api, 1)
        [event] = (await api.post("/topics/t/groups/g/pull", wait=5))["events"]
        nack = {"receipts": [event["receipt"]], "counts": False, "error_type": "KeyError"}
        await api.post("/topics/t/groups/g/nack", 204, **nack)
        await trio.sleep(12)
        assert totals((await api.get("/history", topic="t"))["periods"]) == [1, 1, 0, 1]


@pytest.mark.long
async def test_the_history_is_bounded_and_shows_only_visible_topics(autojump_clock, monkeypatch):
    monkeypatch.setattr(history, "_TOPICS_MAX", 2)
    async with secured_broker(autojump_clock) as (node, admin), trio.open_nursery() as nursery:
        service = node.node.service
        root = await service.login(Credentials(ADMIN_TOKEN))
        nursery.start_soon(root._backend.histories.run)
        ann = await service.login(Credentials(await token_of(admin, "ann", "describe:t")))
        await trio.sleep(1)
        for topic, count in (("t", 2), ("secret", 3), ("quiet", 1)):
            await admin.create_topic(topic)
            for _ in range(count):
                await admin.publish(topic, b"")
        await trio.sleep(12)
        views = [await root.history(), await ann.history(), await root.history("quiet")]
        assert [sum(period.published for period in one.periods) for one in views] == [6, 2, 0]
        assert [one.complete_ms < one.periods[0].end_ms for one in views] == [True, True, False]
        node.step_clock(3_600_000)
        await trio.sleep(12)
        assert not any(period.published for period in (await root.history()).periods)
        node.step_clock(-3_600_000)
        await admin.publish("t", b"")
        await trio.sleep(22)
        assert sum(period.published for period in (await root.history()).periods) == 7
        nursery.cancel_scope.cancel()
