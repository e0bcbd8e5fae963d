"""The entry point for front ends: a `Session` has one method per client operation.

Operations raise only `ChronosError`. Results with several fields reuse the response structs of
`chronosdb.wire`, with request number 0. docs/protocol.md defines the arguments and results.

The `submit_*` operations are for pipelining. They queue a request and return, suspending only to
open a partition on first use, so awaiting them in turn preserves request order and needs no task.
Each either raises, or later calls its `done` callback once with the result or error.

`publish`, `get`, `cancel` and `reschedule` work on any node. Other operations on a partition
raise `NotLeader` unless this node leads the partition. An optional `partitions` argument is the
partition count that the caller routed with: a mismatch raises `NotFound`, and 0 skips the check.
"""

from __future__ import annotations

from chronosdb.node.api.access import (
    Policy,
    Principal,
)
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.base_session import Sink
from chronosdb.node.api.operations.cluster import ClusterOperations
from chronosdb.node.api.operations.events import EventOperations
from chronosdb.node.api.operations.groups import GroupOperations
from chronosdb.node.api.operations.replays import ReplayOperations
from chronosdb.node.api.operations.schedules import ScheduleOperations
from chronosdb.node.api.operations.subscriptions import SubscriptionOperations
from chronosdb.node.api.operations.topics import TopicOperations


class Session(
    EventOperations,
    SubscriptionOperations,
    ReplayOperations,
    TopicOperations,
    GroupOperations,
    ScheduleOperations,
    ClusterOperations,
):
    """Every client operation, performed on behalf of one principal."""


class Service:
    """Creates the sessions of one node."""

    def __init__(self, backend: Backend, policy: Policy) -> None:
        self._backend = backend
        self.policy = policy

    def session(
        self, principal: Principal, sink: Sink | None = None, *, prevalidated: bool = False
    ) -> Session:
        """Open a client session. `sink` receives the events of its subscriptions and replays.

        `prevalidated` skips argument checks. Set it only if the wire decoder has already made them.
        """
        return Session(self._backend, self.policy, principal, sink, prevalidated=prevalidated)
