"""Operations that replay stored events."""

from chronosdb.node.api.access import Action
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_its_topic, on_session, on_topic
from chronosdb.node.replay.opening import first_place
from chronosdb.wire import messages as m
from chronosdb.wire.messages.replay import ReplayBy


class ReplayOperations(BaseSession):
    """The `Session` methods that replay stored events."""

    @operation(Action.READ, on_its_topic, m.Replay, inline=True)
    async def open_replay(self, request: m.Replay) -> m.ReplayPlace:
        """Start streaming a partition's stored events to the client.

        Returns the point at which the stream starts, before the first event is sent.
        """
        assert self._replays is not None, "a replay needs a session with a sink"
        await self._open(request.topic, request.partition)
        return self._replays.open(request)

    @operation(Action.READ, on_topic, m.LocateReplay)
    async def locate_replay(
        self,
        topic: str,
        partition: int,
        by: ReplayBy,
        start: int | None,
        place: m.ReplayPlace | None,
    ) -> m.ReplayLocated:
        """Fix a replay's bounds on the leader, and list the followers that can serve it."""
        leader = await self._partition(topic, partition)
        history = leader.history()
        replay = m.Replay.without_stream(topic, partition, by, start=start, end=None, place=place)
        return m.ReplayLocated(
            0,
            first_place(history, replay, self._broker.topic(topic)),
            m.CommittedRange(history.log.start_lsn, history.end_lsn, history.state.epoch),
            self._broker.followers(topic, partition),
        )

    @operation(Action.READ, on_its_topic, m.FollowerReplay, inline=True)
    async def open_follower_replay(self, request: m.FollowerReplay) -> m.ReplayPlace:
        """Start streaming the committed events of a partition that this node follows."""
        assert self._replays is not None, "a replay needs a session with a sink"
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
