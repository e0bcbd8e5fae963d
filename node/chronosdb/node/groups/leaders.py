"""Requests to the leaders of several partitions, repeated across failovers."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import trio

from chronosdb.node.peers.fanout import Fanout
from chronosdb.raft import NO_LEADER, TopicInfo
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Overloaded

_RETRY_S: Final = 0.2


async def request_leaders[R: m.Message](
    fanout: Fanout,
    topic: Callable[[], TopicInfo],
    request: Callable[[list[int]], m.Message],
    response: type[R],
    done: Callable[[R], Iterable[int]],
    *,
    partitions: Iterable[int],
    timeout_s: float,
    before_retry: Callable[[], Awaitable[object]] | None = None,
) -> list[R]:
    """Send a request to a topic's leaders until each of `partitions` is done.

    `request` builds the message for the remaining partitions, and `done` lists those that a
    response covers.

    Raises:
        ChronosError: a non-retryable error, or the last error before the timeout.
    """
    left = set(partitions)
    if not fanout.has_peers:  # There is no failover to wait for.
        return [await fanout.request(fanout.me, request(sorted(left)), response)]
    replies: list[R] = []
    error: ChronosError = Overloaded(
        f"topic {topic().name!r} has partitions without a leader; try again"
    )
    deadline_s = trio.current_time() + timeout_s
    while True:
        nodes = {node for index, node in enumerate(topic().leaders) if index in left} - {NO_LEADER}
        for reply in (await fanout.each(sorted(nodes), request(sorted(left)), response)).values():
            if not isinstance(reply, ChronosError):
                left.difference_update(done(reply))
                replies.append(reply)
            elif reply.retryable:
                error = reply
            else:
                raise reply
        if not left:
            return replies
        if trio.current_time() >= deadline_s:
            raise error
        await trio.sleep(_RETRY_S)
        if before_retry is not None:
            await before_retry()
