"""Permits: starting the events of a key with a rate limit, without waiting for a claim.

The node gives one to an event whose key is not near its rate. It keeps that start reserved until it
hears of it. Permits are valid only shortly after a message from the partition, so that the node
knows how late a silent consumer can have used them.
"""

import math
from collections.abc import Iterable
from functools import partial
from typing import TypeAlias

from chronosdb.client.consuming.runs import encode_runs, runs_of
from chronosdb.client.network.connection import Connection
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_ACK_RUNS

#: A partition and the group's generation, as in `attachment.Source`.
Source: TypeAlias = tuple[int, int]


class Permits:
    """Tracks how long one node's permits are valid, and reports what becomes of them."""

    def __init__(self, connection: Connection, subscription: int) -> None:
        self._connection = connection
        self._subscription = subscription
        self._until_s: dict[Source, float] = {}
        #: The events of each report that is queued but not yet encoded.
        self._queued: dict[tuple[Source, bool], list[int]] = {}

    def renew(self, source: Source, until_s: float) -> None:
        """Record that a partition's permits are valid until some time of the event loop."""
        self._until_s[source] = max(until_s, self._until_s.get(source, -math.inf))

    def are_valid(self, source: Source, now_s: float) -> bool:
        """Tell whether a partition's events may start under their permits."""
        return now_s < self._until_s.get(source, -math.inf)

    def end(self, source: Source, positions: Iterable[int], *, were_used: bool) -> None:
        """Tell the node that some events start now, or that they will be claimed."""
        for position in positions:
            queued = self._queued.get((source, were_used))
            if queued is not None and len(queued) < MAX_ACK_RUNS:
                queued.append(position)
                continue
            queued = self._queued[source, were_used] = [position]
            self._connection.send_one_way(partial(self._report, source, queued, were_used))

    def _report(self, source: Source, positions: list[int], were_used: bool) -> m.EndPermits:
        if self._queued.get((source, were_used)) is positions:
            del self._queued[source, were_used]
        runs = encode_runs(runs_of(positions))
        partition, since_ms = source
        return m.EndPermits(self._subscription, partition, runs, since_ms, were_used)
