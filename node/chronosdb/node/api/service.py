"""The entry point for front ends: a `Session` performs the client operations.

`on_leader` takes the requests that only go to a partition's leader. Each other operation is a method.

Operations raise only `ChronosError`. Results with several fields reuse the response structs of
`chronosdb.wire`, with request number 0. docs/protocol.md defines the arguments and results.

The `submit_*` operations are for pipelining. They queue a request and return, suspending only to
open a partition on first use, so awaiting them in turn preserves request order and needs no task.
Each either raises, or later calls its `done` callback once with the result or error.
`submit_publish` and its variants are plain functions, so that a socket callback can call them.

`publish`, `get`, `cancel` and `reschedule` work on any node. Other operations on a partition
raise `NotLeader` unless this node leads it, or `Session.forwards` applies.
An optional `partitions` argument is the
partition count that the caller routed with: a mismatch raises `NotFound`, and 0 skips the check.
"""

from collections.abc import Callable
from functools import partial

import trio

from chronosdb.node.api import events
from chronosdb.node.api.access import ANONYMOUS, Credentials, LoginRequired, Policy, Principal
from chronosdb.node.api.auth.authenticator import Authenticator
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.base_session import Sink
from chronosdb.node.api.leader_requests import LEADER_REQUESTS
from chronosdb.node.api.operations.accounts import AccountOperations
from chronosdb.node.api.operations.cluster import ClusterOperations
from chronosdb.node.api.operations.erasure import ErasureOperations
from chronosdb.node.api.operations.events import EventOperations
from chronosdb.node.api.operations.groups import GroupOperations
from chronosdb.node.api.operations.guarded import GuardedOperations
from chronosdb.node.api.operations.kafka_groups import KafkaGroupOperations
from chronosdb.node.api.operations.kafka_transactions import KafkaTransactionOperations
from chronosdb.node.api.operations.leaders import LeaderOperations
from chronosdb.node.api.operations.positions import PositionOperations
from chronosdb.node.api.operations.replays import ReplayOperations
from chronosdb.node.api.operations.schedules import ScheduleOperations
from chronosdb.node.api.operations.stateless import StatelessOperations
from chronosdb.node.api.operations.subscriptions import SubscriptionOperations
from chronosdb.node.api.operations.topics import TopicOperations
from chronosdb.node.api.operations.transactions import TransactionOperations
from chronosdb.node.api.operations.waiting import WaitOperations
from chronosdb.node.api.operations.webhooks import WebhookOperations
from chronosdb.node.monitoring.metric import Metric
from chronosdb.node.replay import page
from chronosdb.wire import messages as m


class Session(
    EventOperations,
    GuardedOperations,
    LeaderOperations,
    ErasureOperations,
    SubscriptionOperations,
    TransactionOperations,
    WaitOperations,
    ReplayOperations,
    StatelessOperations,
    PositionOperations,
    TopicOperations,
    GroupOperations,
    KafkaGroupOperations,
    KafkaTransactionOperations,
    ScheduleOperations,
    WebhookOperations,
    ClusterOperations,
    AccountOperations,
):
    """Every client operation, performed on behalf of one principal."""


class Service:
    """Creates the sessions of one node. Without an authenticator, every client may do anything."""

    def __init__(self, backend: Backend, authenticator: Authenticator | None) -> None:
        self._backend = backend
        self._authenticator = authenticator
        self.input = backend.input
        self.output = backend.output
        self.requires_login = authenticator is not None
        #: The policy of sessions that have not logged in.
        self.policy = LoginRequired() if self.requires_login else Policy()
        self.is_cut_off = backend.is_cut_off
        self.check_denial = backend.broker.check_denial
        self.webhook_targets = backend.webhooks.targets
        events.serve(backend.broker.router)
        for kind, declared in LEADER_REQUESTS.items():
            backend.broker.router.serve(kind, partial(declared.handler, backend), declared.traffic)
        page.serve(backend.broker)

    async def run(self) -> None:
        """Apply revocations to sessions and schedules, and look after pullers and jobs, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._authenticator is not None:
                nursery.start_soon(self._authenticator.run)
                nursery.start_soon(self._backend.schedule_owners.run)
            nursery.start_soon(self._backend.lease_watcher.run)
            nursery.start_soon(self._backend.running.run)
            nursery.start_soon(self._backend.backfill.run)
            nursery.start_soon(self._backend.waits.run)
            await self._backend.pull_server.run()

    @property
    def feature_level(self) -> int:
        """The level whose features every node of the cluster has."""
        return self._backend.broker.feature_level

    def metrics(self) -> list[Metric]:
        """Return the metrics of authentication, if the node requires it."""
        return [] if self._authenticator is None else [self._authenticator.refusals.metric()]

    async def login(
        self,
        credentials: Credentials,
        sink: Sink | None = None,
        *,
        prevalidated: bool = False,
        on_revoked: Callable[[str], None] | None = None,
    ) -> Session:
        """Authenticate a client and open its session, which the caller must close.

        If the credentials expire or access is revoked, the session closes itself. The reason goes
        to `on_revoked`, and as `Closing` to the sink. See `session` for the other arguments.

        Raises:
            AuthError: the credentials are missing, wrong or expired.
            Overloaded: the address has failed too often, or the user has too many sessions.
        """
        if self._authenticator is None:
            return self.session(ANONYMOUS, sink, prevalidated=prevalidated)
        policy = await self._authenticator.login(credentials)
        session = Session(self._backend, policy, policy.principal, sink, prevalidated=prevalidated)

        def revoked(reason: str) -> None:
            if sink is not None:
                sink.send(m.Closing(reason))
            if on_revoked is not None:
                on_revoked(reason)
            session.close()

        policy.on_revoked = revoked
        return session

    def session(
        self, principal: Principal, sink: Sink | None = None, *, prevalidated: bool = False
    ) -> Session:
        """Open an unauthenticated session. `sink` receives its delivered and replayed events.

        `prevalidated` skips argument checks. Set it only if the wire decoder has already made them.
        """
        return Session(self._backend, self.policy, principal, sink, prevalidated=prevalidated)

    def webhook_session(self) -> Session:
        """Open the session of a webhook's sender. `webhook_targets` checks its owner's grants."""
        return Session(self._backend, Policy(), ANONYMOUS, None, prevalidated=True)
