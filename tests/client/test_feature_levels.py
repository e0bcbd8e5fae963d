"""The client refuses a node that is too old, and sends a new request only to a node that knows it."""

import anyio
import pytest

from chronosdb.client import Conflict, ProtocolError
from chronosdb.wire import messages as m
from chronosdb.wire.limits import OLDEST_LEVEL
from tests.client import fake_cluster
from tests.client.fake_node import client_of, node_and_client, running_node
from tests.client.virtual_time import both_backends


@pytest.fixture
def new_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Declare one request to any node, and one to a leader, as new in this release."""
    for kind in (m.ListTopics, m.Get):
        monkeypatch.setattr(kind, "level", OLDEST_LEVEL + 1)
        monkeypatch.setattr(kind, "feature", "a novelty")


@pytest.mark.parametrize("level", [0, OLDEST_LEVEL - 1])
@both_backends
async def test_a_node_from_before_the_previous_release_is_refused_at_once(level: int) -> None:
    async with running_node() as node:
        node.level = level
        with anyio.fail_after(0.001), pytest.raises(ProtocolError, match="upgrade Chr") as refusal:
            async with client_of(node):
                pass
        assert not refusal.value.retryable
        assert len(node.dialled) == 1


@both_backends
async def test_a_node_that_was_replaced_by_an_old_one_is_refused() -> None:
    async with node_and_client() as (node, db):
        node.level = OLDEST_LEVEL - 1
        node.cut_all()
        with anyio.fail_after(1), pytest.raises(ProtocolError, match="too old"):
            await db.ping()


@both_backends
async def test_a_leader_that_is_too_old_is_refused() -> None:
    async with fake_cluster.running_cluster() as cluster, fake_cluster.client_of(cluster) as db:
        cluster["n2"].level = OLDEST_LEVEL - 1
        await db.create_topic("orders", 1)
        cluster.lead("orders", 0, "n2")
        with pytest.raises(ProtocolError, match="n2 is too old"):
            await db.publish("orders", b"")
        assert not cluster["n2"].got(m.Publish)


@pytest.mark.usefixtures("new_requests")
@both_backends
async def test_a_node_of_the_previous_release_gets_only_what_it_knows() -> None:
    async with running_node() as node:
        node.level = OLDEST_LEVEL
        async with client_of(node) as db:
            await db.create_topic("orders")
            for call in (db.topics, lambda: db.get("orders", "a")):
                with pytest.raises(Conflict, match="a novelty needs feature level") as refusal:
                    await call()
                assert refusal.value.details == {"feature_level": OLDEST_LEVEL + 1}
            await db.publish("orders", b"")
        assert len(node.dialled) == 1


@pytest.mark.usefixtures("new_requests")
@both_backends
async def test_a_new_request_goes_to_an_upgraded_node() -> None:
    async with fake_cluster.running_cluster() as cluster:
        cluster["n1"].level = OLDEST_LEVEL
        cluster["n2"].level = OLDEST_LEVEL
        async with fake_cluster.client_of(cluster) as db:
            assert await db.topics() == []
        assert [len(node.got(m.ListTopics)) for node in cluster.nodes.values()] == [0, 0, 1]
