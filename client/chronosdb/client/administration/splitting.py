"""Splitting a topic's partitions, and waiting for that."""

from collections.abc import Callable
from typing import Final

import anyio

from chronosdb.client.network.cluster import Cluster
from chronosdb.wire import messages as m
from chronosdb.wire.errors import Conflict
from chronosdb.wire.messages import SplitStatus

_POLL_S: Final = 0.1
_ENDED: Final = frozenset({"none", "planned", "done", "failed"})


async def wait_for_split(
    cluster: Cluster, status: SplitStatus, on_progress: Callable[[SplitStatus], None] | None
) -> SplitStatus:
    """Follow a split until it has ended, and return its last status.

    Raises:
        Conflict: the split has failed, or was cancelled.
    """
    target = status.target
    while status.phase not in _ENDED:
        if on_progress is not None:
            on_progress(status)
        await anyio.sleep(_POLL_S)
        status = (await cluster.call(m.DescribeSplit(0, status.topic))).split
    if status.phase == "failed" and status.partitions < target:
        raise Conflict(f"topic {status.topic!r} was not split: {status.detail}")
    return status
