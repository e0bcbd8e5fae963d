"""Divides listings and bulk changes into pages.

A cursor holds each partition's resume point, so any node can serve the next page, also after a split.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec
import trio

from chronosdb.common.merging import Chunk, Merge, inherited
from chronosdb.node.frontends.http.call import Call, each
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.unreadable import UNREADABLE

_PAGE_BYTES: Final = 4 * 1024 * 1024
_ROWS_PER_TURN: Final = 64
_SEARCH_ROWS: Final = 2048

#: The value of a listing's row. It converts the event, which is needed only if that gets onto the page.
type Lazy[T] = Callable[[], T]


def share(limit: int, partitions: Sequence[int]) -> tuple[int, int]:
    """Return how many rows and bytes to read from one partition at a time."""
    # A read may exceed its bytes by one event, and must still fit into a peer frame.
    return min(limit, limit // len(partitions) + 8), _PAGE_BYTES // max(2, len(partitions))


def search_share(partitions: Sequence[int]) -> tuple[int, int]:
    """Return the `share` of a search, which discards most of what it reads."""
    rows, nbytes = share(_SEARCH_ROWS * 16, partitions)
    return min(rows, _SEARCH_ROWS), nbytes


class Listing[Place]:
    """One kind of listing, given the type of its resume points within a partition."""

    def __init__(self, place: Any) -> None:
        self._decoder = msgspec.msgpack.Decoder(dict[int, place | None])

    async def page[T](
        self,
        call: Call,
        partitions: Sequence[int],
        read: Callable[[int, Place | None], Awaitable[Chunk[Place, Lazy[T]]]],
        cursor: str,
        limit: int,
        *,
        key: bytes | None = None,
    ) -> tuple[list[T], str | None]:
        """Return up to `limit` events in order, and the cursor of the next page if there is one."""
        places = await self._places(call, cursor, partitions, key)
        count = call.partition_count
        while True:
            events, rest = await self._merge(call, dict(places), read, limit)
            if len(partitions) < count or not await call.was_split():
                return events, _encode(rest, call.partition_count)
            places = inherited(places, count, count := call.partition_count)
            partitions = range(count)

    async def _merge[T](
        self,
        call: Call,
        places: dict[int, Place | None],
        read: Callable[[int, Place | None], Awaitable[Chunk[Place, Lazy[T]]]],
        limit: int,
    ) -> tuple[list[T], dict[int, Place | None]]:
        """Read one page, and advance `places` past it. Finished partitions are absent from them."""
        merge = Merge(places, lambda index, at: call.retry(read, index, at), lambda: call.has_time)
        await each(places, merge.fill)
        events: list[T] = []
        nbytes = 0
        while len(events) < limit and nbytes < _PAGE_BYTES and (row := await merge.next()):
            events.append(row.value())
            nbytes += row.nbytes
            if not len(events) % _ROWS_PER_TURN:
                await trio.lowlevel.checkpoint()
        return events, places

    async def walk(
        self,
        call: Call,
        partitions: Sequence[int],
        step: Callable[[int, Place | None], Awaitable[Place | None]],
        cursor: str,
        *,
        key: bytes | None = None,
    ) -> str | None:
        """Repeat `step` on each partition until it returns None. Return a cursor if time runs out."""
        places = await self._places(call, cursor, partitions, key)
        first = True

        async def finish(partition: int) -> None:
            nonlocal first
            while partition in places and (call.has_time or first):
                first = False
                places[partition] = await call.retry(step, partition, places[partition])
                if places[partition] is None:
                    del places[partition]
                await trio.lowlevel.checkpoint()

        while True:
            began = dict(places)
            count = call.partition_count
            await each(places, finish)
            if not await call.was_split():
                return _encode(places, call.partition_count)
            new = inherited(began, count, call.partition_count)
            places = {index: place for index, place in new.items() if index >= count} | places

    async def _places(
        self, call: Call, cursor: str, partitions: Sequence[int], key: bytes | None
    ) -> dict[int, Place | None]:
        """Return the resume points. A listing of one `key` skips the partitions that lack it."""
        if cursor:
            return self._decode(cursor, partitions, call.partition_count)
        return dict.fromkeys(await call.holding(key, partitions))

    def _decode(
        self, cursor: str, partitions: Sequence[int], count: int
    ) -> dict[int, Place | None]:
        try:
            places: dict[int, Place | None] = self._decoder.decode(urlsafe_b64decode(cursor + "=="))
        except (*UNREADABLE, ValueError):
            places = {}
        if (before := -min(places, default=0)) > 0:
            del places[-before]
            if before < count == len(partitions):
                places = inherited(places, before, count)
        if not places or not places.keys() <= set(partitions):
            raise InvalidArgument("invalid cursor: pass the `next` of this listing's previous page")
        return places


def _encode(places: dict[int, Any], count: int) -> str | None:
    """Encode a cursor. The partition count becomes a negative key."""
    raw = msgspec.msgpack.encode(places | ({-count: None} if count else {}))
    return urlsafe_b64encode(raw).decode().rstrip("=") if places else None
