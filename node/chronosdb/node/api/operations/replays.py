"""Operations that replay stored events."""

from __future__ import annotations

from chronosdb.node.api.access import (
    Action,
    Kind,
    Resource,
)
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import (
    on_session,
)
from chronosdb.wire import messages as m


def _replayed_topic(_: BaseSession, request: m.Replay) -> Resource:
    return Resource(Kind.TOPIC, request.topic)


class ReplayOperations(BaseSession):
    """The `Session` methods that replay stored events."""

    @operation(Action.READ, _replayed_topic, m.Replay)
    async def open_replay(self, request: m.Replay) -> m.ReplayPlace:
        """Start streaming a partition's stored events to the client.

        Returns the point at which the stream starts, before the first event is sent.
        """
        assert self._replays is not None, "a replay needs a session with a sink"
        await self._open(request.topic, request.partition)
        return self._replays.open(request)

    @operation(Action.READ, on_session, m.ReplayCredit)
    async def grant_replay_credit(self, stream: int, credit: int) -> None:
        """Allow a replay stream to send `credit` more bytes of events to the client."""
        if self._replays is not None:
            self._replays.credit(stream, credit)

    @operation(Action.READ, on_session, m.ReplayEnd)
    async def end_replay(self, stream: int) -> None:
        """Stop a replay, if it is still running."""
        if self._replays is not None:
            self._replays.end(stream)
