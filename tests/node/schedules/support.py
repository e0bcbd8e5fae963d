"""Following a schedule's occurrences on a cluster."""

from chronosdb.wire import messages as m
from tests.support.cluster_consumer import ClusterConsumer, attached
from tests.support.in_cluster import Cluster, Node
from tests.support.raw_client import Delivery
from tests.support.schedule_owner import SECOND_MS, occurrence, spec

PARTITIONS = 4


async def followers(nodes: Cluster) -> list[Node]:
    raft_leader = await nodes.raft_leader()
    return [node for node in nodes.running if node is not raft_leader]


async def begun(nodes: Cluster) -> ClusterConsumer:
    """Create a once-a-second schedule through a Raft follower, and return a consumer."""
    await nodes.topic(partitions=PARTITIONS)
    client = await (await followers(nodes))[0].connect()
    await client.call(m.PutSchedule, "s", spec(every_ms=SECOND_MS), False)
    await client.close()
    return await attached(nodes, "a", mode="shared")


def occurrences(got: list[Delivery]) -> list[int]:
    return sorted(occurrence(delivery) for delivery in got)


def assert_all_once(got: list[Delivery]) -> None:
    """Assert that every second from the first to the last occurs exactly once."""
    found = occurrences(got)
    assert found == list(range(found[0], found[-1] + 1, SECOND_MS))
