"""Leadership avoids a replica that has the whole log but is still rebuilding its views."""

from typing import Any

import pytest
import trio

from tests.support.cluster_consumer import publish
from tests.support.in_cluster import Cluster, Node
from tests.support.raw_client import event
from tests.support.waiting import until


@pytest.mark.long
async def test_leadership_returns_only_after_the_rebuild(nodes) -> None:
    info = await nodes.topic(partitions=1)
    preferred = nodes[info.leaders[0]]
    await _publish_much(nodes)
    await preferred.kill()
    preferred.views.discard()
    await nodes.wait_for_leaders()
    with preferred.threads.held("_read_batch"):
        await preferred.start()
        for second in range(20):
            await trio.sleep(1)
            with trio.fail_after(5):
                await publish(nodes, 0, event(f"s{second}"))
        assert preferred.name in nodes.any.view.topics["t"].isrs[0]
    await until(lambda: nodes.any.view.topics["t"].leaders == (preferred.name,), 20)


@pytest.mark.long
async def test_failover_skips_a_rebuilding_replica(nodes) -> None:
    first, second, third = (await nodes.topic(partitions=1)).replicas[0]
    await _publish_much(nodes)
    await nodes[second].kill()
    nodes[second].views.discard()
    with nodes[second].threads.held("_read_batch"):
        await nodes[second].start()
        await _until_in_sync(nodes[first], second)
        await nodes[first].kill()
        assert (await nodes.wait_for_leaders()).leaders == (third,)
        with trio.fail_after(5):
            await publish(nodes, 0, event("s"))


@pytest.mark.long
async def test_a_cluster_restart_skips_a_rebuilding_replica(nodes) -> None:
    """After a restart, no replica knows how much of its log is committed."""
    first, *_ = (await nodes.topic(partitions=1)).replicas[0]
    await _publish_much(nodes)
    await nodes.stop()
    nodes[first].views.discard()
    with nodes[first].threads.held("_read_batch"):
        await nodes.start()
        assert (await nodes.wait_for_leaders()).leaders != (first,)
        with trio.fail_after(5):
            await publish(nodes, 0, event("s"))


@pytest.mark.long
async def test_a_rebuilding_leader_yields_to_a_ready_replica(nodes) -> None:
    first, *others = (await nodes.topic(partitions=1)).replicas[0]
    await _publish_much(nodes)
    for name in others:
        await nodes[name].kill()
        nodes[name].views.discard()
        _slow_down(nodes[name])
        await nodes[name].start()
        await _until_in_sync(nodes[first], name)
    await nodes[first].kill()
    assert (await nodes.wait_for_leaders()).leaders[0] in others
    await nodes[first].start()
    await until(lambda: nodes.any.view.topics["t"].leaders == (first,), 60)
    with trio.fail_after(5):
        await publish(nodes, 0, event("s"))


def _slow_down(node: Node) -> None:
    """Make each batch that the node applies take minutes."""
    run = node.threads.run

    async def slowly(function: Any, *args: Any) -> Any:
        if function.__name__ == "_read_batch":
            await trio.sleep(300)
        return await run(function, *args)

    node.threads.run = slowly  # type: ignore[assignment, method-assign]


async def _publish_much(nodes: Cluster) -> None:
    """Publish more than a ready replica may have unapplied."""
    for number in range(6):
        await publish(nodes, 0, event(f"e{number}", payload=bytes(3_000_000)))
    await trio.sleep(1)


async def _until_in_sync(leader: Node, name: str) -> None:
    await until(lambda: name in leader.view.topics["t"].isrs[0], 20)
    await trio.sleep(1)
