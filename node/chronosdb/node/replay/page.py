"""Reads the beginning of a replay as one page, for clients that cannot hold a stream open."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from chronosdb.node.broker.broker import Broker
from chronosdb.node.broker.router import SCAN
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.reading.key_search import FOUND_MAX
from chronosdb.node.peers.stateless_messages import ReplayPage
from chronosdb.node.replay.streams import Replays
from chronosdb.node.runtime.resources.budget import Budget
from chronosdb.wire import messages as m
from chronosdb.wire.errors import error_from_wire

#: In the order of firing or of due times, each page looks up all events of the key. One lookup
#: costs about as much as scanning this many events.
_EVENTS_PER_LOOKUP: Final = 32
_LOOKUPS_MAX: Final = 2000


def serve(broker: Broker) -> None:
    """Answer a `Replay` that goes through the router with one page, instead of a stream."""
    broker.router.serve(m.Replay, partial(_read, broker), SCAN, ReplayPage)


async def _read(broker: Broker, leader: Partition, request: m.Replay) -> ReplayPage:
    """Run a replay of a local partition until it ends or has used up its credit.

    If the key index cannot serve the request's key, the page has the events of all keys. The caller
    filters them, so that its cursor advances, however long the search for the next match takes.
    """
    if request.key is not None and not await _is_indexed(leader, request.key, request.by):
        request = replace(request, key=None)
    frames: list[m.Replayed] = []
    ends: list[m.ReplayEnd] = []
    tasks: list[Callable[[], Awaitable[None]]] = []
    scope = trio.CancelScope()

    def collect(message: m.Message) -> None:
        if isinstance(message, m.ReplayEnd):
            ends.append(message)
        elif isinstance(message, m.Replayed):
            frames.append(message)
            if sum(len(frame.batch) for frame in frames) >= request.credit:
                scope.cancel()

    # The request that the page is for already has its turn in the node's budget.
    replays = Replays(broker, collect, lambda: True, tasks.append, Budget())
    start = replays.open(request)
    with scope:
        await tasks.pop()()
    if ends and (end := ends[0]).code:
        raise error_from_wire(end.code, end.message, retryable=end.retryable, details=end.details)
    return ReplayPage(start, frames, ended=bool(ends), by_key=request.key is not None)


async def _is_indexed(leader: Partition, key: bytes, by: str) -> bool:
    """Tell whether the key index yields a page sooner than a scan would."""
    history = leader.history()
    if by == "cancelled" or history.state.kept:
        return False
    if (found := await leader.events.with_key(key)) is None:
        return False
    if by in {"offset", "published"}:
        return found.size < FOUND_MAX
    stored = history.end_offset - history.log.start_offset
    return found.size <= min(_LOOKUPS_MAX, stored // _EVENTS_PER_LOOKUP)
