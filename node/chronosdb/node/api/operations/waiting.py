"""Operations that wait for a job's end."""

from functools import partial
from typing import Final, TypeAlias

from chronosdb.node.api.access import Action, Kind
from chronosdb.node.api.base_session import BaseSession, Done
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import on_its_topic, on_session
from chronosdb.node.peers.task_messages import WatchEnd
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError, ChronosError, Overloaded, Timeout

# Front ends may not import `peers`.
__all__ = ["WaitOperations", "WatchEnd"]

#: The most waits of one connection, so that it leaves room for others.
MAX_SESSION_WAITS: Final = 20_000
#: None if the wait was given up.
_Answer: TypeAlias = m.StoryReply | ChronosError | None


class WaitOperations(BaseSession):
    """The `Session` methods that wait for a job's end."""

    @operation(Action.READ, on_its_topic, m.AwaitEnd)
    async def submit_wait(self, request: m.AwaitEnd, *, done: Done[m.StoryReply]) -> None:
        """Begin to wait on a partition that this node leads."""
        if len(self._waits) >= MAX_SESSION_WAITS or request.request in self._waits:
            raise Overloaded(
                f"this connection already waits for {len(self._waits)} jobs; try again"
            )
        leader = await self._partition(request.topic, request.partition, request.partitions)
        respond = partial(self._end_wait, request, done)
        end = self._backend.waits.local.begin(leader, request, respond)

        def give_up() -> None:
            end()
            respond(None)

        self._waits[request.request] = give_up

    def _end_wait(self, request: m.AwaitEnd, done: Done[m.StoryReply], answer: _Answer) -> None:
        del self._waits[request.request]
        if not self._may(Action.READ, Kind.TOPIC, request.topic):
            answer = AuthError(f"the grant to read topic {request.topic!r} was revoked")
        elif answer is not None and self.output.is_tight:
            answer = Overloaded("the node has no memory for more responses; try again")
        done(Timeout("the wait was given up") if answer is None else answer)

    @operation(Action.READ, on_session, m.StopWaiting, inline=True)
    def stop_waiting(self, wait: int) -> None:
        """Give up a wait of `submit_wait`. Do nothing if it has ended."""
        if (give_up := self._waits.get(wait)) is not None:
            give_up()

    @operation(Action.READ, on_its_topic, WatchEnd)
    async def await_end(self, request: WatchEnd) -> None:
        """Wait until an event's story may have ended, or for `wait_ms`. This works on any node."""
        await self._backend.waits.await_end(request)
