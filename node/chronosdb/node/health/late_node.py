"""Reports a node that keeps delaying events. A node that is busy but punctual has no problem."""

from collections.abc import Callable
from typing import Final

import trio

from chronosdb.node.partition.writing.lateness import WINDOW_S, Lateness
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import ProblemKind

#: Lateness is sustained once this many seconds of the window are late.
_SUSTAINED_S: Final = WINDOW_S // 2
#: From this busy share on, the event loop is taken to be the cause. Even a saturated one waits
#: for fsyncs.
SATURATED: Final = 0.7


async def late_node(lateness: Lateness, busy: Callable[[], float | None]) -> list[Problem]:
    """Return a problem if this node's own lateness is sustained, with the likely remedy."""
    await trio.lowlevel.checkpoint()
    delays_ms = lateness.recent()
    share = busy() or 0.0
    if len(delays_ms) < _SUSTAINED_S:
        return []
    if share >= SATURATED:
        remedy = (
            f"its event loop is {share:.0%} busy; give it a whole core, publish in batches, or add"
            " workers or nodes and run `chronos cluster rebalance`"
        )
    else:
        remedy = (
            "its event loop has time to spare; check its disk, and its replicas' disks and load"
        )
    message = (
        f"the node delayed events in {len(delays_ms)} of the last {WINDOW_S} seconds, by up to"
        f" {max(delays_ms):,} ms: {remedy}"
    )
    return [ProblemKind.NODE_LATE.problem(message)]
