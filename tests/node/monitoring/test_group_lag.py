"""The lag of each consumer group in `/metrics`."""

import pytest
import trio

from chronosdb.node.monitoring import group_lag
from chronosdb.node.monitoring.readings import read_topics
from tests.support.in_process import broker


@pytest.fixture
async def scrape(autojump_clock):
    """Three groups: before an event of 30 s ago, before one of 10 s ago, and at the end."""
    async with broker(autojump_clock) as node, node.library() as db:
        await db.create_topic("t", 2)
        for group, seconds in (("slow", 20), ("quick", 10)):
            await db.create_group("t", group, start="latest")
            await db.publish("t", b"", key=group)
            await trio.sleep(seconds)
        await db.create_group("t", "idle", start="latest")
        env = node.node._env
        partitions = node.node.service._backend.broker

        async def read(is_visible=lambda _topic, _group: True):
            topics = await read_topics(partitions, env.clock.now_ms())
            metrics = await group_lag.group_metrics(env, partitions, topics, is_visible)
            return [{"/".join(key): round(value) for key, value in one.samples} for one in metrics]

        yield read


async def test_each_group_has_its_lag_and_the_age_of_its_oldest_event(scrape):
    events, seconds, _ = await scrape()
    assert events == {"t/slow": 2, "t/quick": 1, "t/idle": 0}
    assert seconds == {"t/slow": 30, "t/quick": 10, "t/idle": 0}


async def test_the_limit_on_labels_keeps_the_slowest_groups(scrape, monkeypatch):
    monkeypatch.setattr(group_lag, "GROUPS_MAX", 1)
    assert await scrape() == [{"t/slow": 2}, {"t/slow": 30}, {"": 2}]


async def test_a_group_that_the_user_may_not_describe_is_hidden(scrape):
    assert await scrape(lambda _, group: group == "idle") == [{"t/idle": 0}, {"t/idle": 0}, {"": 0}]
