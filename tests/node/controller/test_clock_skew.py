"""Clock skew is confirmed after a delay, since the controller's own clock may have stepped."""

from typing import Any

import trio
from trio.testing import MockClock

from chronosdb.node.controller.controller import Controller
from chronosdb.node.controller.messages import ClockReading, Heartbeat
from chronosdb.node.controller.options import ControllerOptions
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.runtime.environment import Environment
from chronosdb.raft import RegisterIncarnation
from chronosdb.testing.clock import WallClock
from tests.raft.machine import Machine

OPTIONS = ControllerOptions()


class Metadata:
    """Fake metadata of a Raft leader."""

    is_leader = True
    ready = True
    applied_index = 1

    def __init__(self) -> None:
        machine = Machine()
        for node in "abc":
            machine.do(RegisterIncarnation(node, "h:1", 1))
        self.view = machine.state.view


class Calls:
    def serve_without_task(self, name: str, method: object) -> None:
        pass


def _controller() -> Controller:
    metadata: Any = Metadata()
    calls: Any = Calls()
    env = Environment(clock=Clock(WallClock(0)))
    return Controller(env, "a", metadata, calls, OPTIONS)


def _report_clocks(controller: Controller, **ahead_ms: int) -> dict[str, bool]:
    """Deliver heartbeats with the given clock offsets, and return which nodes count as skewed."""
    for node, ms in ahead_ms.items():
        controller.record_heartbeat(node, Heartbeat(1, "a", ClockReading(-ms, 1), 0, False, []))
    controller._check_clocks()
    return {node: health.is_skewed for node, health in controller.node_health().items()}


async def test_skew_is_confirmed_only_after_all_nodes_report_new_readings(
    autojump_clock: MockClock,  # noqa: ARG001 - lets the time pass
) -> None:
    controller = _controller()
    no_skew = dict.fromkeys("abc", False)
    assert _report_clocks(controller, a=0, b=0, c=0) == no_skew
    # The controller's clock was set back by three seconds; "b" is the first to notice.
    assert _report_clocks(controller, b=3_000) == no_skew
    await trio.sleep(0.2)
    assert _report_clocks(controller, c=3_000) == no_skew
    await trio.sleep(OPTIONS.all_read_s - 0.01)
    assert _report_clocks(controller, a=0, b=3_000, c=3_000) == no_skew
    await trio.sleep(0.02)
    assert _report_clocks(controller, a=0, b=3_000, c=3_000) == {"a": True, "b": False, "c": False}
    assert _report_clocks(controller, a=0, b=100, c=100) == no_skew
