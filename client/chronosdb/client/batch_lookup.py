"""Getting and cancelling many events by their ids. For each, the result is that of `IdWalk`."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Sized
from contextlib import suppress
from functools import cached_property
from typing import TypeAlias

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.results import ChangeResult, StoredEvent, stored_event
from chronosdb.common.arguments import check_name
from chronosdb.common.id_walk import checked_outcome
from chronosdb.wire import messages as m
from chronosdb.wire.errors import AuthError, InvalidArgument, ProtocolError
from chronosdb.wire.event import Key, MessageId, check_key, check_message_id
from chronosdb.wire.messages.events import MAX_BATCH_IDS
from chronosdb.wire.routing import OUTCOMES, IdSearch, Outcome, partition_for
from chronosdb.wire.text import text_id

#: A message id and a key.
Name: TypeAlias = tuple[bytes, bytes | None]
#: The index of a name, and a partition.
_Place: TypeAlias = tuple[int, int]


def check_names(topic: str, events: Iterable[tuple[MessageId, Key | None]]) -> list[Name]:
    """Validate a topic's name, and the ids and keys of some of its events."""
    check_name("topic", topic)
    names = []
    for pair in events:
        # A text of two characters would pass for a pair.
        if isinstance(pair, str | bytes) or not (isinstance(pair, Sized) and len(pair) == 2):
            raise InvalidArgument(
                "give each event as a pair of an id and a key, such as (id, None)"
            )
        name, key = pair
        names.append((check_message_id(name), None if key is None else check_key(key)))
    return names


class BatchLookup:
    """One operation on the events of many ids, in a topic that has `partitions` partitions.

    Each of its rounds sends a partition one request for many ids.
    """

    def __init__(
        self, cluster: Cluster, topic: str, names: Sequence[Name], partitions: int
    ) -> None:
        self._cluster = cluster
        self._topic = topic
        self._names = names
        self._partitions = partitions
        self._homes = [
            (i, partition_for(key, message_id, partitions))
            for i, (message_id, key) in enumerate(names)
        ]

    @cached_property
    def _searches(self) -> list[IdSearch]:
        return [IdSearch(key, message_id, self._partitions) for message_id, key in self._names]

    async def get(self, *, home_only: bool) -> list[StoredEvent | None]:
        """Look the events up in their home partitions, and then the missing ones in all others."""
        events = await self._read(self._homes)
        if home_only or (not events and self._partitions == 1):
            return list(map(events.get, self._homes))
        missing = [i for i, search in enumerate(self._searches) if not search.is_found]
        events |= await self._read(self._others(missing))
        return [
            events[i, search.matches[0]] if search.matches else None
            for i, search in enumerate(self._searches)
        ]

    async def cancel(self, *, queued: bool) -> list[ChangeResult]:
        """Cancel the events in their home partitions, and then where `IdWalk.change` would."""
        outcomes = await self._cancel(self._homes, queued=queued)
        if self._partitions > 1:
            places = await self._elsewhere(outcomes)
            for (i, _), outcome in (await self._cancel(places, queued=queued)).items():
                home = self._homes[i]
                outcomes[home] = min(outcomes[home], outcome, key=OUTCOMES.index)
        return [
            ChangeResult(text_id(message_id), outcomes[home])
            for (message_id, _), home in zip(self._names, self._homes, strict=True)
        ]

    async def _elsewhere(self, at_home: dict[_Place, Outcome]) -> list[_Place]:
        """Return the other places to change; see `IdWalk._elsewhere`."""
        keyed = {i for i, (_, key) in enumerate(self._names) if key is not None}
        missed = {i for (i, _), outcome in at_home.items() if outcome == "not_found"}
        found = [home for home in self._homes if home[0] not in keyed and home[0] not in missed]
        with suppress(AuthError):  # A user may be allowed to change events but not to read them.
            await self._read([*found, *self._others(sorted(keyed & missed))])
        return [
            (i, partition)
            for i, search in enumerate(self._searches)
            if not search.is_exact
            for partition in (search.matches if i in keyed else search.others)
        ]

    def _others(self, indices: Iterable[int]) -> list[_Place]:
        return [(i, partition) for i in indices for partition in self._searches[i].others]

    async def _read(self, places: Sequence[_Place]) -> dict[_Place, StoredEvent]:
        """Fetch the events that exist at some places, and add them to the searches."""
        batches = list(_batches(places))
        if len(batches) < len(places):
            replies = await self._read_batches(batches)
        else:
            requests = [
                m.Get(0, self._topic, partition, self._names[i][0], self._partitions)
                for i, partition in places
            ]
            replies = dict(zip(places, await self._cluster.call_each(requests), strict=True))
        events = {place: stored_event(place[1], one) for place, one in replies.items() if one.state}
        for (i, partition), event in events.items():
            self._searches[i].add(partition, event.key, is_old=replies[i, partition].is_old)
        return events

    async def _read_batches(self, batches: list[tuple[int, list[int]]]) -> dict[_Place, m.GetReply]:
        replies: dict[_Place, m.GetReply] = {}
        while batches:
            requests = [
                m.GetMany(0, self._topic, at, [self._names[i][0] for i in some], self._partitions)
                for at, some in batches
            ]
            answers = list(zip(batches, await self._cluster.call_each(requests), strict=True))
            batches = []
            for (partition, indices), reply in answers:
                if any(row >= len(indices) for row, _ in reply.events):
                    raise ProtocolError("invalid response: an event that was not asked for")
                replies |= {(indices[row], partition): one for row, one in reply.events}
                if rest := indices[reply.answered :]:
                    batches.append((partition, rest))
        return replies

    async def _cancel(self, places: Sequence[_Place], *, queued: bool) -> dict[_Place, Outcome]:
        batches = list(_batches(places))
        names = self._names
        requests = [
            m.CancelMany(0, self._topic, at, [names[i] for i in some], queued, self._partitions)
            for at, some in batches
        ]
        replies = await self._cluster.call_each(requests)
        if [len(one.outcomes) for one in replies] != [len(some) for _, some in batches]:
            raise ProtocolError("invalid response: not one outcome for each event")
        return {
            (i, at): checked_outcome(outcome)
            for (at, some), reply in zip(batches, replies, strict=True)
            for i, outcome in zip(some, reply.outcomes, strict=True)
        }


def _batches(places: Iterable[_Place]) -> Iterator[tuple[int, list[int]]]:
    """Yield a partition and the indices of its names, for each request."""
    by_partition = defaultdict[int, list[int]](list)
    for i, partition in places:
        by_partition[partition].append(i)
    for partition, indices in by_partition.items():
        for first in range(0, len(indices), MAX_BATCH_IDS):
            yield partition, indices[first : first + MAX_BATCH_IDS]
