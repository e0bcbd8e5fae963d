"""A replay resumes at a new leader without gaps or duplicates."""

import anyio
import pytest

from chronosdb.client import NotFound, NotLeader
from chronosdb.wire import messages as m
from tests.client.fake_cluster import FakeCluster, cluster_and_client, on_fake_cluster
from tests.client.fake_node import CUT, cuts, ends, fails_with, frame, opens
from tests.client.virtual_time import both_backends


def asked(cluster: FakeCluster, name: str) -> list[tuple[int, m.ReplayPlace | None]]:
    """Return the (partition, resume point) of each Replay request that a node received."""
    return [(message.partition, message.place) for message in cluster[name].got(m.Replay)]


@on_fake_cluster
async def test_each_partition_is_replayed_by_its_leader(cluster, db) -> None:
    for name, offsets in (("n1", [0, 3]), ("n2", [1, 4]), ("n3", [2, 5])):
        cluster[name].script(m.Replay, opens(frame(offsets), ends()))
    found = [event.offset async for event in db.replay("orders", by="published")]
    assert found == [0, 1, 2, 3, 4, 5]
    assert [asked(cluster, name) for name in cluster.nodes] == [
        [(0, None)],
        [(1, None)],
        [(2, None)],
    ]


@both_backends
async def test_replay_resumes_after_the_leader_is_killed() -> None:
    async with (
        cluster_and_client(partitions=1) as (cluster, db),
        anyio.create_task_group() as tasks,
    ):
        cluster["n1"].script(m.Replay, opens(frame([0, 1])))
        cluster["n2"].script(m.Replay, opens(frame([2, 3]), ends()))

        async def elect() -> None:
            await anyio.sleep(2)
            cluster.fail_over("n1", "n2")

        replay = db.replay("orders")
        found = [(await anext(replay)).offset]
        cluster.kill("n1")
        tasks.start_soon(elect)
        found += [event.offset async for event in replay]
        assert found == [0, 1, 2, 3]
        assert asked(cluster, "n2") == [(0, m.ReplayPlace(CUT, 2, 0))]


@on_fake_cluster
async def test_replay_resumes_after_a_leadership_transfer(cluster, db) -> None:
    """The old leader ends its stream; the other streams are unaffected."""
    moved = NotLeader("moved", details={"leader": "n3:9000"})
    cluster["n1"].script(m.Replay, opens(frame([0, 1]), ends(moved)), fails_with(moved))
    cluster["n2"].script(m.Replay, opens(frame([10]), ends()))
    cluster["n3"].script(m.Replay, opens(frame([20]), ends()), opens(frame([2]), ends()))
    replay = db.replay("orders", by="published")
    found = [(await anext(replay)).offset]
    cluster.lead("orders", 0, "n3", tell=False)
    found += [event.offset async for event in replay]
    assert found == [0, 1, 2, 10, 20]
    assert asked(cluster, "n3")[1] == (0, m.ReplayPlace(CUT, 2, 0))
    assert len(asked(cluster, "n2")) == 1


@both_backends
async def test_token_is_valid_at_a_new_leader() -> None:
    async with cluster_and_client(partitions=1) as (cluster, db):
        cluster["n1"].script(m.Replay, opens(frame([0, 1])))
        replay = db.replay("orders")
        token = (await anext(replay)).token
        await replay.aclose()
        cluster.lead("orders", 0, "n2")
        cluster["n2"].script(m.Replay, opens(frame([1]), ends()))
        assert [event.offset async for event in db.replay("orders", token=token)] == [1]
        assert asked(cluster, "n2") == [(0, m.ReplayPlace(CUT, 1, 0))]


@on_fake_cluster
async def test_unknown_topic_is_retried_but_deleted_events_are_not(cluster, db) -> None:
    late = fails_with(NotFound("no topic orders"))
    cluster["n2"].script(m.Replay, late, cuts, opens(frame([0]), ends()))
    replay = db.replay("orders", partition=1)
    assert [event.offset async for event in replay] == [0]
    gone = NotFound("deleted", details={"offset": 7})
    cluster["n2"].script(m.Replay, fails_with(gone))
    with pytest.raises(NotFound, match="deleted"):
        await anext(db.replay("orders", partition=1))
