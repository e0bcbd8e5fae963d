"""Finding and changing the events of one id, as the client and the HTTP API do it.

`chronosdb.wire.routing` says in which partitions they may be.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from chronosdb.common.bulk import SendEach
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError, ProtocolError
from chronosdb.wire.messages.selecting import Reach
from chronosdb.wire.routing import OUTCOMES, IdSearch, Outcome


class IdWalk:
    """One operation on the events of an id, in a topic that has `partitions` partitions.

    A *place* is an event's partition and offset. It names that one event, also after a split.
    A caller that knows that its user lacks the grant `read` says so with `may_read`, to spare it a denial.
    """

    def __init__(
        self,
        send: SendEach,
        topic: str,
        message_id: bytes,
        key: bytes | None,
        partitions: int,
        *,
        may_read: bool = True,
    ) -> None:
        self._may_read = may_read
        self._send = send
        self._topic = topic
        self._message_id = message_id
        self._key = key
        self._partitions = partitions
        self._search = IdSearch(key, message_id, partitions)

    async def find(self) -> tuple[int, m.GetReply] | None:
        """Return the event with this id and key, and its partition. Its home is asked first."""
        events: dict[int, m.GetReply] = {}
        for partitions in self._search.rounds():
            events |= await self._read(partitions)
            if self._search.is_found:
                break
        return next(((partition, events[partition]) for partition in self._search.matches), None)

    async def find_story(
        self, place: tuple[int, int] | None, group: str | None
    ) -> tuple[int, m.StoryReply] | None:
        """Return the story of the event at a place, or of the one that `find` finds, as that does."""
        offset = place and place[1]

        async def read(partition: int) -> tuple[int, m.StoryReply] | None:
            fields = self._topic, partition, self._message_id, self._partitions, offset, group
            [reply] = await self._send([m.GetStory(0, *fields)])
            return (partition, reply) if reply.event.state else None

        if place is not None:
            return await self._follow(place[0], read)
        found = await self.find()
        return None if found is None else await read(found[0])

    async def locate_job(self, token: bytes) -> tuple[int, int] | None:
        """Return the place of the job that a transaction has sent with a token, or None."""
        home = self._search.home
        [reply] = await self._send([m.LocateJob(0, self._topic, home, token, self._partitions)])
        return None if reply.offset is None else (home, reply.offset)

    async def change(
        self,
        place: tuple[int, int] | None,
        due_ms: int | None,
        reach: Reach = "pending",
        group: str | None = None,
    ) -> Outcome:
        """Change the event at a place, or else all matching events; see `ChangeEvent`.

        The home partition is changed without a lookup, so the usual case takes one request.
        """
        selector = m.Selector(self._message_id, self._key, place and place[1], reach=reach)
        fields = selector, due_ms, self._partitions, "", group

        async def change_in(partitions: Sequence[int]) -> list[Outcome]:
            requests = [m.ChangeEvent(0, self._topic, one, *fields) for one in partitions]
            return [checked_outcome(reply.outcome) for reply in await self._send(requests)]

        async def change_if_found(partition: int) -> Outcome | None:
            [outcome] = await change_in([partition])
            return None if outcome == "not_found" else outcome

        if place is not None:
            return await self._follow(place[0], change_if_found) or "not_found"
        outcomes = await change_in([self._search.home])
        if self._partitions > 1:
            outcomes += await change_in(await self._elsewhere(outcomes[0]))
        return min(outcomes, key=OUTCOMES.index)

    async def _follow[T](self, first: int, ask: Callable[[int], Awaitable[T | None]]) -> T | None:
        """Ask the partition that an event had, and then those to which a split may have moved it.

        A split keeps an event's offset, and moves it only to a new partition that is its home.
        """
        search = self._search
        found = await ask(first)
        if found is None and search.home > first:
            found = await ask(search.home)
        if found is None and self._key is None:  # The event may have a key, and thus another home.
            with suppress(AuthError):
                await self._read([one for one in search.others if one > first])
            for partition in search.matches:
                found = found or await ask(partition)
        return found

    async def _elsewhere(self, at_home: Outcome) -> list[int]:
        """Return the other partitions to change, given the outcome in the home partition.

        With a key, these hold the event if the home partition did not. Without a key, they are all
        other partitions, unless the home partition has the id without a key too.
        """
        search = self._search
        with suppress(AuthError):  # A user may be allowed to change events but not to read them.
            if self._key is not None and at_home == "not_found":
                await self._read(search.others)
                return search.matches
            if self._key is None and at_home != "not_found":
                await self._read([search.home])
        return [] if search.is_exact else search.unverified[1:]

    async def _read(self, partitions: list[int]) -> dict[int, m.GetReply]:
        """Fetch the id's event from each of `partitions`, and add those found to the search."""
        if not self._may_read:
            raise AuthError("this user cannot read events")
        replies: list[Any] = await self._send(
            [m.Get(0, self._topic, one, self._message_id, self._partitions) for one in partitions]
        )
        events = {one: reply for one, reply in zip(partitions, replies, strict=True) if reply.state}
        for partition, reply in events.items():
            self._search.add(partition, EventBatch(reply.batch).key(0), is_old=reply.is_old)
        return events


def checked_outcome(outcome: str) -> Outcome:
    """Return the outcome that a node has reported. Raises ProtocolError for an unknown one."""
    if outcome not in OUTCOMES:
        raise ProtocolError(
            f"the node reported an unknown cancel or reschedule outcome: {outcome!r}"
        )
    return outcome
