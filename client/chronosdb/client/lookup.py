"""Event lookup by message id."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.connection import RequestFactory
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.results import StoredEvent, stored_event
from chronosdb.wire import messages as m
from chronosdb.wire import partition_for
from chronosdb.wire.errors import AuthError

#: Partitions queried concurrently.
IN_FLIGHT: Final = 64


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
    candidates = [Partition(topic, number) for number in numbers]
    requests = ((partition, _get(partition, partitions, message_id), 1) for partition in candidates)
    replies = await cluster.call_all(requests, m.GetReply, IN_FLIGHT)
    for partition, reply in zip(candidates, replies, strict=True):
        if reply.state and key in {None, (event := stored_event(partition.number, reply)).key}:
            return event
    return None


def _get(partition: Partition, partitions: int, message_id: bytes) -> RequestFactory:
    topic, number = partition
    return lambda request: m.Get(request, topic, number, message_id, partitions)
