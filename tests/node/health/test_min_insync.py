"""Whoever sets a `min_insync` that publishes do not wait for is told so."""

import pytest

from chronosdb.common.durability import insync_warning
from tests.support.http_api import Api


@pytest.mark.parametrize(
    ("settings", "is_warned"),
    [
        ({"replication": 3, "min_insync": 3}, True),
        ({"replication": 3, "min_insync": 3, "acks": 0}, True),
        ({"replication": 5, "min_insync": 4, "acks": 1}, True),
        ({"replication": 3, "min_insync": 3, "acks": 2}, False),
        ({"replication": 3, "min_insync": 2}, False),
        ({"replication": 2, "min_insync": 2}, False),
        ({}, False),
    ],
)
def test_only_a_value_above_a_majority_needs_all_acks(settings, is_warned):
    assert bool(insync_warning("t", settings)) == is_warned


@pytest.mark.long
@pytest.mark.filterwarnings("error")
async def test_the_library_logs_each_change_of_durability_that_leaves_it_so(nodes, caplog):
    def count():
        own = [one.message for one in caplog.records if one.name == "chronosdb.client"]
        return sum("--set acks=all" in message for message in own)

    async with nodes.library() as db:
        await db.create_topic("t", min_insync=3)
        assert count() == 1
        await db.update_topic("t", max_attempts=2)
        await db.update_topic("t", acks="all")
        assert count() == 1
        await db.update_topic("t", reset=["acks"])
        assert count() == 2


@pytest.mark.long
@pytest.mark.parametrize("method", ["PUT", "PATCH"])
async def test_an_http_response_has_the_warning(nodes, method):
    if method == "PATCH":
        await nodes.topic(partitions=1)
    response = await Api(nodes.any).send(method, "/topics/t", json={"settings": {"min_insync": 3}})
    assert "--set acks=all" in response.headers["chronos-warning"]


@pytest.mark.long
async def test_the_log_and_a_notice_tell_of_it_whatever_the_entrance(nodes, caplog):
    await nodes.topic(partitions=1, min_insync=3)
    assert "topic t has min_insync 3" in caplog.text
    async with nodes.library() as db:
        status = await db.cluster.status()
        assert status.problems == []
        assert ("min_insync_unenforced", "t") in [(one.kind, one.topic) for one in status.notices]
        await db.update_topic("t", acks="all")
        status = await db.cluster.status()
        assert "min_insync_unenforced" not in [one.kind for one in status.notices]
