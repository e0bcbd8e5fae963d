"""Getting, cancelling and rescheduling an event by its id; see `chronosdb.wire.routing`."""

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.results import StoredEvent, Story, stored_event, story_of
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError, ProtocolError
from chronosdb.wire.messages.selecting import Reach
from chronosdb.wire.routing import OUTCOMES, IdSearch, Outcome
from chronosdb.wire.text import text_id


@dataclass(frozen=True, slots=True)
class ChangeResult:
    """The result of `Client.cancel` or `Client.reschedule`.

    An event that has already fired is reported in `outcome`, not as an error.
    """

    message_id: str
    outcome: Outcome


class Lookup:
    """One operation on the events of an id, in a topic that has `partitions` partitions."""

    def __init__(
        self, cluster: Cluster, topic: str, message_id: bytes, key: bytes | None, partitions: int
    ) -> None:
        self._cluster = cluster
        self._topic = topic
        self._message_id = message_id
        self._key = key
        self._partitions = partitions
        self._search = IdSearch(key, message_id, partitions)

    async def get(self) -> StoredEvent | None:
        """Return the event with this id and key, or None. The home partition is asked first."""
        events: dict[int, StoredEvent] = {}
        for partitions in self._search.rounds():
            events |= await self._read(partitions)
            if self._search.is_found:
                break
        return next((events[partition] for partition in self._search.matches), None)

    async def story(self, group: str | None) -> Story | None:
        """Return the event that `get` finds with its outcome in a group or in each, or None."""
        if (event := await self.get()) is None:
            return None
        return await self._story_in(event.partition, None, group)

    async def story_at(self, place: tuple[int, int], group: str | None) -> Story | None:
        """Return the story of the id's event at a partition and an offset, or None."""
        async with aclosing(self._partitions_of(place[0])) as partitions:
            async for partition in partitions:
                if story := await self._story_in(partition, place[1], group):
                    return story
        return None

    async def locate_job(self, token: bytes) -> tuple[int, int] | None:
        """Return the partition and the offset of the job that was sent with a token, or None."""
        home = self._search.home
        reply = await self._cluster.call(m.LocateJob(0, self._topic, home, token, self._partitions))
        return None if reply.offset is None else (home, reply.offset)

    async def change_at(
        self, place: tuple[int, int], due_ms: int | None, reach: Reach
    ) -> ChangeResult:
        """Do as `change` for the id's event at a partition and an offset, and for no other."""
        selector = m.Selector(self._message_id, self._key, place[1], reach=reach)
        outcome: Outcome = "not_found"
        async with aclosing(self._partitions_of(place[0])) as partitions:
            async for partition in partitions:
                fields = self._topic, partition, selector, due_ms, self._partitions
                reply = await self._cluster.call(m.ChangeEvent(0, *fields))
                if (outcome := checked_outcome(reply.outcome)) != "not_found":
                    break
        return ChangeResult(text_id(self._message_id), outcome)

    async def _partitions_of(self, first: int) -> AsyncGenerator[int]:
        """Yield the partition that an event had, and then those to which a split may have moved it.

        A split keeps an event's offset, and moves it only to a new partition that is its home.
        """
        yield first
        search = self._search
        if search.home > first:
            yield search.home
        if self._key is None:  # The event may have a key, and thus another home.
            with suppress(AuthError):
                await self._read([one for one in search.others if one > first])
            for partition in search.matches:
                yield partition

    async def _story_in(
        self, partition: int, offset: int | None, group: str | None
    ) -> Story | None:
        fields = self._topic, partition, self._message_id, self._partitions, offset, group
        return story_of(partition, await self._cluster.call(m.GetStory(0, *fields)))

    async def change(
        self, due_ms: int | None, withdraw: type[m.Withdraw] | None = None
    ) -> ChangeResult:
        """Reschedule the matching events to `due_ms`, or cancel them if that is None.

        `withdraw` is a request type to send instead, which also withdraws events that have fired.

        The home partition is changed without a lookup, so the usual case takes one request.
        """
        outcomes = await self._change([self._search.home], due_ms, withdraw)
        if self._partitions > 1:
            outcomes += await self._change(await self._elsewhere(outcomes[0]), due_ms, withdraw)
        return ChangeResult(text_id(self._message_id), min(outcomes, key=OUTCOMES.index))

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

    async def _read(self, partitions: list[int]) -> dict[int, StoredEvent]:
        """Fetch the id's event from each of `partitions`, and add those found to the search."""
        replies = await self._cluster.call_each(
            [m.Get(0, self._topic, one, self._message_id, self._partitions) for one in partitions]
        )
        events = {}
        for partition, reply in zip(partitions, replies, strict=True):
            if reply.state:
                events[partition] = event = stored_event(partition, reply)
                self._search.add(partition, event.key, is_old=reply.is_old)
        return events

    async def _change(
        self, partitions: list[int], due_ms: int | None, withdraw: type[m.Withdraw] | None
    ) -> list[Outcome]:
        topic = self._topic
        name = self._message_id
        count = self._partitions
        requests = [
            withdraw(0, topic, one, name, count, self._key)
            if withdraw
            else m.Change(0, topic, one, name, due_ms, count, self._key)
            for one in partitions
        ]
        return [checked_outcome(one.outcome) for one in await self._cluster.call_each(requests)]


def checked_outcome(outcome: str) -> Outcome:
    """Return the outcome that a node has reported. Raises ProtocolError for an unknown one."""
    if outcome not in OUTCOMES:
        raise ProtocolError(
            f"the node reported an unknown cancel or reschedule outcome: {outcome!r}"
        )
    return outcome
