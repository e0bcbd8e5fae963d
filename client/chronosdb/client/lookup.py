"""Event lookup by message id."""

from __future__ import annotations

from collections.abc import Iterable

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.results import StoredEvent, stored_event
from chronosdb.wire import messages as m
from chronosdb.wire import partition_for
from chronosdb.wire.errors import AuthError


async def find_event(
    cluster: Cluster, topic: str, message_id: bytes, key: bytes | None, partitions: int
) -> StoredEvent | None:
    """Find an event by id. Search the partition that its key or id selects, then the others."""
    routed = partition_for(key, message_id, partitions)
    found = await _find_in(cluster, topic, partitions, message_id, (routed,))
    return found or await find_elsewhere(cluster, topic, message_id, key, partitions)


async def find_elsewhere(
    cluster: Cluster, topic: str, message_id: bytes, key: bytes | None, partitions: int
) -> StoredEvent | None:
    """Search the partitions that `key` does not select, which a Kafka client may have chosen."""
    routed = partition_for(key, message_id, partitions)
    others = (partition for partition in range(partitions) if partition != routed)
    return await _find_in(cluster, topic, partitions, message_id, others, key=key)


async def has_no_key(
    cluster: Cluster, partition: Partition, partitions: int, message_id: bytes
) -> bool:
    """Tell whether a partition is known to hold an event with this id and without a key."""
    try:
        found = await _find_in(cluster, partition.topic, partitions, message_id, [partition.number])
    except AuthError:  # A user may be allowed to change events but not to read them.
        return False
    return found is not None and found.key is None


async def _find_in(
    cluster: Cluster,
    topic: str,
    partitions: int,
    message_id: bytes,
    numbers: Iterable[int],
    *,
    key: bytes | None = None,
) -> StoredEvent | None:
    requests = [m.Get(0, topic, number, message_id, partitions) for number in numbers]
    for request, reply in zip(requests, await cluster.call_each(requests), strict=True):
        if reply.state and key in {None, (event := stored_event(request.partition, reply)).key}:
            return event
    return None
