"""Reads the beginning of a replay as one page, for clients that cannot hold a stream open."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import SCAN
from chronosdb.node.peers.stateless_messages import ReplayPage
from chronosdb.node.replay.streams import Replays
from chronosdb.node.runtime.budget import Budget
from chronosdb.wire import messages as m
from chronosdb.wire.errors import error_from_wire


def serve(broker: Broker) -> None:
    """Answer a `Replay` that goes through the router with one page, instead of a stream."""
    broker.router.serve(m.Replay, lambda _, request: _read(broker, request), SCAN, ReplayPage)


async def _read(broker: Broker, request: m.Replay) -> ReplayPage:
    """Run a replay of a local partition until it ends or has used up its credit."""
    frames: list[m.Replayed] = []
    ends: list[m.ReplayEnd] = []
    tasks: list[Callable[[], Awaitable[None]]] = []

    def collect(message: m.Message) -> None:
        if isinstance(message, m.ReplayEnd):
            ends.append(message)
        elif isinstance(message, m.Replayed):
            frames.append(message)
            if sum(len(frame.batch) for frame in frames) >= request.credit:
                replays.close()

    # The request that the page is for already has its turn in the node's budget.
    replays = Replays(broker, collect, lambda: True, tasks.append, Budget())
    start = replays.open(request)
    await tasks[0]()
    if ends and (end := ends[0]).code:
        raise error_from_wire(end.code, end.message, retryable=end.retryable, details=end.details)
    return ReplayPage(start, frames, ended=bool(ends))
