"""What the tests of the node share."""

import pytest
import trio

from chronosdb.node.runtime.clocks.clock import Clock
from tests.support.blocking_reads import watch
from tests.support.fixtures import fixture_of, parts_of
from tests.support.in_cluster import cluster
from tests.support.in_process import topic_broker

#: A standalone node with the topic "t", and a raw client.
topic_node = fixture_of(topic_broker)
node, client = parts_of("topic_node", 2)
#: A cluster of three, without topics.
nodes = fixture_of(cluster)


@pytest.fixture
async def db(node):
    """The public client, connected to `node`."""
    async with node.library() as db:
        yield db


@pytest.fixture
def steady(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the frequent wall-clock checks, so that months of virtual time pass quickly."""

    async def sleep(_clock: Clock) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(Clock, "watch", sleep)


@pytest.fixture(autouse=True)
def blocking_reads():
    """Fail a test in which a node's event loop reads a view outside an attempt."""
    with pytest.MonkeyPatch.context() as patch:
        found = watch(patch)
        yield found
    assert not found, f"read through `Partition.read` or in a thread: {found}"
