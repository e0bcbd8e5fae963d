"""Elections wait briefly for preferred leaders, but only while the cluster starts."""

from collections.abc import Mapping

import trio
from trio.testing import MockClock

from chronosdb.node.controller.election_rules import (
    PartitionLeadership,
    awaited_nodes,
    can_wait,
    leadership_of,
)
from chronosdb.node.controller.failure_detector import FailureDetector, assess_eligibility
from chronosdb.node.controller.messages import Heartbeat
from chronosdb.node.replication.messages import FenceRequest, FenceResponse
from chronosdb.raft import RegisterIncarnation, SetNodeState
from chronosdb.raft.machine.view import NodeState
from tests.node.controller.nodes import nodes
from tests.raft.machine import Machine

_FENCE_S = 1.5
_NOBODY: Mapping[str, float] = {}


def _awaited(
    up: str, arrived_s: dict[str, float], now_s: float, silent: Mapping[str, float] = _NOBODY
) -> str:
    """Return the awaited nodes among a, b and c, of which `up` are connected.

    `arrived_s` gives the start of regular heartbeats, and `silent` the time of a single one.
    """
    machine = Machine()
    detector = FailureDetector(_FENCE_S, 0.0)
    for node in "abc":
        machine.do(RegisterIncarnation(node, f"{node}:9000", 1))
    for node, at_s in arrived_s.items():
        machine.do(SetNodeState(node, 1, NodeState.ALIVE.value))
        for beats in range(round((now_s - at_s) * 2) + 1):
            detector.record_heartbeat(node, Heartbeat(1, "a", None, 0, False, []), at_s + beats / 2)
    for node, at_s in silent.items():
        detector.record_heartbeat(node, Heartbeat(1, "a", None, 0, False, []), at_s)
    view = machine.state.view
    eligibility = assess_eligibility(view, detector, (), now_s)
    return "".join(sorted(awaited_nodes(view, eligibility, detector, up.__contains__, now_s)))


def test_a_connected_node_without_heartbeats_is_awaited() -> None:
    assert _awaited("abc", {"a": 10.0, "b": 12.0}, 13.0) == "c"
    assert _awaited("ab", {"a": 10.0, "b": 12.0}, 13.0) == ""
    assert _awaited("abc", {"a": 10.0, "b": 12.0, "c": 12.5}, 13.0) == ""


def test_a_timed_out_node_is_not_awaited() -> None:
    assert _awaited("abc", {"a": 10.0, "b": 12.0}, 13.0, silent={"c": 9.0}) == ""


def test_the_wait_ends_five_seconds_after_the_last_arrival() -> None:
    assert _awaited("abc", {"a": 10.0, "b": 12.0}, 17.0) == "c"
    assert _awaited("abc", {"a": 10.0, "b": 12.0}, 17.5) == ""


def test_a_running_cluster_does_not_wait() -> None:
    assert _awaited("abc", {"a": 10.0, "b": 50.0}, 51.0) == ""


def _leadership(isr: tuple[str, ...], wanted: str = "") -> PartitionLeadership:
    return PartitionLeadership("t", 1, 0, 1, "", 1, ("a", "b", "c"), isr, wanted)


def test_an_election_waits_only_for_an_in_sync_preferred_leader() -> None:
    everyone = ("a", "b", "c")
    assert can_wait(_leadership(everyone), {"a"})
    assert not can_wait(_leadership(everyone), {"b"})
    assert can_wait(_leadership(everyone, wanted="b"), {"b"})
    assert not can_wait(_leadership(("b", "c")), {"a"})


async def test_a_partition_has_one_election_at_a_time(autojump_clock: MockClock) -> None:
    async with nodes(autojump_clock, "a", "b", "c") as cluster:
        topic = await cluster.topic()
        elections = (await cluster.leader()).controller.elections
        eligibility = (await cluster.leader()).controller.eligibility
        asked = 0

        async def here(_fence: FenceRequest) -> FenceResponse:
            nonlocal asked
            asked += 1
            await trio.sleep(0.1)
            return FenceResponse([])

        elections.fencing.here = here
        leadership = leadership_of(topic, 0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(elections.elect, [leadership], eligibility)
            await trio.testing.wait_all_tasks_blocked()
            assert elections.is_under_way(leadership)
            nursery.start_soon(elections.elect, [leadership], eligibility)
        assert asked == 1
        assert not elections.is_under_way(leadership)
        assert cluster.now().epochs[0] == 2
