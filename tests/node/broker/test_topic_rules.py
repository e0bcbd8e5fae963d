"""Validation and defaults of a new topic's replication settings."""

from dataclasses import replace

import pytest
import trio

from chronosdb.node.broker.topic_rules import check_standalone, with_replication
from chronosdb.raft import ClusterView, CreateTopic, NodeInfo, NodeState, TopicInfo
from chronosdb.wire.errors import InvalidArgument
from tests.support.in_cluster import unstarted_cluster


def cluster(*states: NodeState, topic: TopicInfo | None = None) -> ClusterView:
    nodes = {f"n{i}": NodeInfo(f"n{i}", f"n{i}:1", 1, state=s) for i, s in enumerate(states)}
    topics = {} if topic is None else {topic.name: topic}
    return ClusterView(1, topics, {}, nodes, 2, {})


def topic(**settings: int) -> TopicInfo:
    return TopicInfo("t", 1, settings, 0, ("n0",), (1,), (("n0",),), (("n0",),), (1,))


def replicas(view: ClusterView, default: int = 0, **settings: int) -> int:
    """Return the replication factor that a new topic would get."""
    command = with_replication(CreateTopic("t", 1, settings), view, default)
    assert {k: v for k, v in command.settings.items() if k != "replication"} == {
        k: v for k, v in settings.items() if k != "replication"
    }
    return command.settings["replication"]


ALIVE = NodeState.ALIVE
FENCED = NodeState.FENCED
LEFT = NodeState.LEFT


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ([ALIVE], 1),
        ([ALIVE] * 2, 2),
        ([ALIVE] * 3, 3),
        ([ALIVE] * 5, 3),
        ([ALIVE, ALIVE, FENCED], 3),
        ([ALIVE, ALIVE, LEFT], 2),
    ],
)
def test_the_default_is_one_replica_per_node_up_to_three(
    states: list[NodeState], expected: int
) -> None:
    """Fenced nodes count, because they come back; removed nodes do not."""
    assert replicas(cluster(*states)) == expected


def test_the_request_overrides_the_node_default() -> None:
    view = cluster(*[ALIVE] * 3)
    assert replicas(view, default=2) == 2
    assert replicas(view, default=2, replication=1) == 1


def test_an_existing_topic_keeps_its_replication_if_none_is_requested() -> None:
    view = cluster(*[ALIVE] * 3, topic=topic(replication=1))
    assert replicas(view) == 1
    older = replace(view, topics={"t": topic()})
    assert replicas(older, default=2) == 2


def test_more_replicas_than_live_nodes_are_rejected() -> None:
    with pytest.raises(InvalidArgument, match="replication is 3, but 2 nodes are alive"):
        replicas(cluster(ALIVE, ALIVE, FENCED), replication=3)


def test_an_existing_topic_is_accepted_while_a_node_is_down() -> None:
    view = cluster(ALIVE, ALIVE, FENCED, topic=topic(replication=3))
    assert replicas(view, replication=3) == 3


@pytest.mark.parametrize(
    ("settings", "fewest"),
    [
        ({}, 2),
        ({"replication": 1}, 1),
        ({"replication": 2}, 1),
        ({"replication": 3, "min_insync": 1}, 1),
        ({"replication": 5}, 3),
    ],
)
def test_a_topic_needs_as_many_nodes_as_must_stay_in_sync(
    settings: dict[str, int], fewest: int
) -> None:
    """With fewer nodes, one failed disk could lose acknowledged events."""
    assert (
        with_replication(CreateTopic("t", 1, settings), cluster(*[ALIVE] * 5), 0).fewest == fewest
    )


def test_min_insync_above_replication_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="min_insync is 2, more than the number of replicas"):
        replicas(cluster(*[ALIVE] * 3), replication=1, min_insync=2)


@pytest.mark.parametrize("setting", ["replication", "min_insync"])
def test_a_standalone_node_rejects_replication(setting: str) -> None:
    check_standalone({setting: 1})
    with pytest.raises(InvalidArgument, match=f"{setting}: a single node"):
        check_standalone({setting: 2})


@pytest.mark.long
@pytest.mark.usefixtures("autojump_clock")
async def test_a_founder_that_starts_late_gets_the_third_replica():
    async with unstarted_cluster(bootstrap="majority") as nodes:
        *early, late = nodes.nodes.values()
        for node in early:
            node.launch()
        for node in early:
            await node.settled()
        assert (await nodes.topic(partitions=1)).settings["replication"] == 3
        await late.start()
        await trio.sleep(20)
        assert set((await nodes.wait_for_leaders()).isrs[0]) == set(nodes.nodes)
