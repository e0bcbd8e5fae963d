"""Finds the events with which 0.12.0 has run jobs again over HTTP.

Such a *repeat* is a plain event, which every group has received. Only its id tells which job it repeats.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from chronosdb.node.broker.router import Router
from chronosdb.node.partition.partition import Partition
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.wire import messages as m
from chronosdb.wire import partition_for
from chronosdb.wire.messages.events import MAX_BATCH_IDS


class Original(NamedTuple):
    """A job's event. Its time is that of the node's clock."""

    message_id: bytes
    key: bytes | None
    published_ms: int


async def find_repeated(
    router: Router, leader: Partition, events: Mapping[int, Original]
) -> set[int]:
    """Return the offsets of those of a partition's events that have a repeat."""
    count = leader.ancestry.partitions
    by_target = defaultdict[int, list[tuple[bytes, int]]](list)
    for offset, event in events.items():
        for name in _repeat_ids(leader, offset, event.published_ms):
            by_target[partition_for(event.key, name, count)].append((name, offset))
    repeated = set[int]()
    for target, names in by_target.items():
        repeated |= await find_stored(router, (leader.id.topic, target, count), names)
    return repeated


async def find_stored(
    router: Router, where: tuple[str, int, int], ids: Sequence[tuple[bytes, int]]
) -> set[int]:
    """Return the numbers that come with the known ids. `where` ends with the partition count."""
    topic, partition, count = where
    left = list(ids)
    found = set[int]()
    while names := [name for name, _ in left[:MAX_BATCH_IDS]]:
        got = await router.call(m.GetMany(NO_REQUEST, topic, partition, names, count))
        found.update(left[row][1] for row, _ in got.events)
        del left[: got.answered]
    return found


def _repeat_ids(leader: Partition, offset: int, published_ms: int) -> Iterator[bytes]:
    """Yield an id for each partition that an event has been in."""
    here = leader.id.partition
    first = leader.ancestry.published_in(here, offset)
    earlier = {here % split.partitions for split in leader.ancestry.splits}
    for partition in sorted(earlier | {here}):
        if partition >= first:
            yield f"again-{partition}-{offset}-{published_ms}".encode()
