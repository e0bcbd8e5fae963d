"""Group membership across all nodes that lead a topic's partitions.

A background task keeps one subscription per leader, and unsubscribes while the application has
stopped consuming. Acks, nacks and deadline extensions go to the current leader.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import anyio
from anyio.abc import TaskGroup

from chronosdb.client.consuming.attachment import MAX_RUNS, Attachment, SubscriptionOptions
from chronosdb.client.consuming.background_acks import BackgroundAcks
from chronosdb.client.consuming.chunk import Chunk
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.leases import Renewal
from chronosdb.client.consuming.node_subscription import NodeSubscription
from chronosdb.client.consuming.resuming import Resumer
from chronosdb.client.consuming.windows import Windows
from chronosdb.client.network.cluster import Cluster
from chronosdb.client.network.connection import CLUSTER_QUIET_S, Connection
from chronosdb.client.network.future import ResponseFuture
from chronosdb.client.network.leader_cache import Partition
from chronosdb.client.runtime.backoff import Backoff
from chronosdb.client.runtime.errors import client_closed
from chronosdb.client.runtime.signal import Signal
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, LeaseLost, Timeout
from chronosdb.wire.limits import MAX_EXTEND_MS

#: How long `leave` waits for the nodes to confirm.
LEAVE_S: Final = 2.0
#: The longest interval between leader refreshes, in case a change notice is missed.
REFRESH_S: Final = 15.0
#: The delay of the first refresh after all subscriptions are confirmed.
FIRST_REFRESH_S: Final = 0.5
#: How long a node may keep unused credits that another node needs.
ROTATION_S: Final = 0.1
#: The delay before the nodes are told that the application waits for events.
IDLE_S: Final = 0.1
#: The interval of `_watch_starts`. An announced event must start within about this time, and a node
#: must have been heard from, or the events of other nodes go first.
STARTS_S: Final = 0.1
#: A leader that leaves a keepalive ping unanswered for this long may have been replaced.
SILENT_S: Final = 0.5
#: By then, a node that still expects this consumer has asked for its leases.
_RESUME_S: Final = 1.0

#: The detail of a join's timeout that says whether the node has answered a ping.
IS_ALIVE: Final = "is_alive"


class Membership:
    """One consumer's membership of a consumer group, with a subscription on each leader node."""

    def __init__(
        self,
        cluster: Cluster,
        next_number: Callable[[], int],
        options: SubscriptionOptions,
        inbox: Inbox,
    ) -> None:
        self._cluster = cluster
        self._next_number = next_number
        self._options = options
        self._inbox = inbox
        self._pause = partial(cluster.pause, Partition(options.topic, 0))
        self._scope = anyio.CancelScope()
        #: Keyed by node address; "" means any node.
        self._subscriptions: dict[str, NodeSubscription] = {}
        #: Fires when a subscription or leader changes, and when the membership ends.
        self._changed = Signal()
        #: Fires when a node has no credits, while others do.
        self._starved = Signal()
        self.acks = BackgroundAcks(self.attached)
        self.resumer = Resumer(inbox, self.acks, self._attachments)
        self.windows = Windows(inbox, self._attachments)
        inbox.may_put_off = options.mode != "ordered"
        inbox.on_freed = self.return_credits
        inbox.activity.on_return = self._changed.fire

    @property
    def connected(self) -> bool:
        """Whether some node has confirmed the subscription on its current connection."""
        return self._confirmed(any)

    def begin(self, tasks: TaskGroup) -> None:
        """Start the background task that keeps this consumer in its group until it leaves.

        Raises:
            ConnectionLost: the client is closed.
        """
        if self._cluster.closed:
            raise client_closed()
        tasks.start_soon(self._keep)

    async def _keep(self) -> None:
        """Run the membership's background tasks until the consumer leaves or fails."""
        try:
            with self._scope:
                if self._cluster.clustered:
                    await self._cluster.refresh(self._options.topic)
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(self._watch_leaders)
                    tasks.start_soon(self._watch_silence)
                    tasks.start_soon(self._rotate_credits, tasks)
                    tasks.start_soon(self._keep_leases)
                    tasks.start_soon(self._check_orphans)
                    tasks.start_soon(self._report_idleness)
                    tasks.start_soon(self._close_on_request)
                    if self._options.slots:
                        tasks.start_soon(self._watch_starts)
                    tasks.start_soon(self._inbox.end_isolations)
                    tasks.start_soon(self.acks.run)
                    tasks.start_soon(self._inbox.refusals.run)
                    tasks.start_soon(self._inbox.losses.run, self._options)
                    await self._keep_subscriptions(tasks)
        finally:
            self._end(client_closed())

    async def joined(self) -> None:
        """Wait until every partition leader has confirmed this consumer's subscription.

        Raises:
            ChronosError: a node rejected the subscription, or none confirmed before the deadline.
        """
        timeout_s = self._cluster.retry.timeout_s
        if await self._join_within(timeout_s / 2):
            return
        pings = self._ping_leaders()
        if await self._join_within(timeout_s / 2):
            return
        if not self._confirmed(any):
            self._cluster.retry.check_loop()
            errors = [
                subscription.last_error
                for subscription in self._subscriptions.values()
                if subscription.last_error is not None
            ]
            is_alive = any(connection.received_s >= sent_s for connection, sent_s in pings)
            text = f"no subscription was confirmed within {timeout_s:g} s"
            raise next(iter(errors), Timeout(text, details={IS_ALIVE: is_alive}))

    async def _join_within(self, seconds: float) -> bool:
        with anyio.move_on_after(seconds):
            while not self._inbox.ended and not self._confirmed(all):
                await self._changed.wait()
            self._inbox.check()
            return True
        return False

    def _ping_leaders(self) -> list[tuple[Connection, float]]:
        """Ping the connected leaders, to tell a busy one from a frozen one. Return whom, and when."""
        pings = []
        for attachment in filter(None, (one.attachment for one in self._subscriptions.values())):
            with suppress(ChronosError):
                attachment.connection.send_request(m.Ping)
                pings.append((attachment.connection, anyio.current_time()))
        return pings

    async def leave(self, error: BaseException | None = None) -> None:
        """Send the outstanding acks and leave the group. Unsettled events will be redelivered.

        If `error` is the application's own exception, the unfinished events are released as
        "crashed". The node then suspects them of having caused it.
        """
        crashed = isinstance(error, Exception) and not isinstance(error, ChronosError)
        try:
            if self.acks and not self._inbox.ended:
                await self.acks.flush(self._cluster.retry.timeout_s)
        finally:
            replies = self._end(None, "crashed" if crashed else "interrupted")
            self._scope.cancel()
        with anyio.move_on_after(LEAVE_S):
            for reply in replies:
                await _confirmed(reply)

    async def retry[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call `attempt` until it succeeds or the request timeout passes.

        The topic's partition leaders are looked up again between attempts.
        """
        return await self._cluster.retry.run(attempt, self._pause)

    def attached(self, number: int) -> Attachment | None:
        """Return this consumer's subscription on the node that leads the given partition.

        Return None if that node has not confirmed a subscription.
        """
        address = ""
        if self._cluster.clustered:
            address = self._cluster.leaders.of(Partition(self._options.topic, number))
        subscription = self._subscriptions.get(address)
        return (
            subscription.attachment if subscription is not None and subscription.confirmed else None
        )

    async def attachment(self, number: int) -> Attachment:
        """Wait until this consumer is subscribed on a partition's leader; return the subscription.

        Raises:
            ChronosError: the consumer has failed or left its group.
        """
        while (attachment := self.attached(number)) is None:
            self._inbox.check()
            if self._inbox.ended:
                raise LeaseLost("the subscription is closed; unacked events will be redelivered")
            await self._changed.wait()
        return attachment

    async def settled(self, number: int, attachment: Attachment, reply: ResponseFuture) -> None:
        """Wait until the leader of partition `number` has confirmed an ack, nack or extension.

        Raise NotLeader if another node becomes the leader first.
        """
        if not self._cluster.clustered:
            await reply.wait(m.Done)
            return
        partition = Partition(self._options.topic, number)
        await self._cluster.response(partition, attachment.connection, reply, m.Done)

    async def lease_holder(self, chunk: Chunk) -> Attachment:
        """Return the subscription through which to nack, extend or commit a chunk's events.

        That is the subscription on the partition's current leader, for which this waits.

        Raises:
            LeaseLost: the leases have ended, because the consumer has left.
        """
        if not self._inbox.ended:
            return await self.attachment(chunk.partition)
        return self.require_live(chunk.attachment)

    def require_live(self, attachment: Attachment) -> Attachment:
        """Check that the subscription that delivered an event is still connected, and return it.

        Otherwise raise LeaseLost, because the event will be redelivered.
        """
        if not attachment.is_live:
            raise LeaseLost(
                "the connection that delivered this event has closed; the event will be redelivered"
            )
        return attachment

    def return_credits(self) -> None:
        """Let the nodes send more events, now that acks or nacks have made room for them."""
        if self._inbox.credits.has_no_grant():
            return
        for subscription in self._subscriptions.values():
            subscription.return_credits()
        if self._inbox.credits.starved:
            self._starved.fire()

    def resize(self, capacity: int, tasks: TaskGroup) -> None:
        """Change the total of flow-control credits, and grant or recall the difference."""
        self._inbox.credits.capacity = capacity
        self._rebalance(tasks)

    # ---- node subscriptions ------------------------------------------------------------------

    async def _keep_subscriptions(self, tasks: TaskGroup) -> None:
        """Keep a subscription on each partition leader and on no other node."""
        stable = False
        waits_s = self._waits_s(stable=False)
        while not self._inbox.ended:
            self._reconcile(tasks)
            if not self._cluster.clustered or self._inbox.activity.stalled:
                await self._changed.wait()
                continue
            was_stable, stable = stable, self._confirmed(all) and "" not in self._leaders()
            if stable is not was_stable:
                waits_s = self._waits_s(stable=stable)
            with anyio.move_on_after(next(waits_s)) as scope:
                await self._changed.wait()
            if scope.cancelled_caught:
                await self._cluster.refresh(self._options.topic)

    def _reconcile(self, tasks: TaskGroup) -> None:
        """Subscribe on the nodes that have become leaders, and leave those that no longer are."""
        leaders = [address for address in self._leaders() if address]
        # If no leader is known, stay on the previous leaders: they may be re-elected.
        wanted = dict.fromkeys(leaders or self._subscriptions or [""])
        for address, subscription in self._subscriptions.items():
            if address and address not in wanted and subscription.has_leases:
                # Stay until another leader has taken over the leases, because the cache of leaders
                # may be stale.
                wanted[address] = None
        if self._inbox.activity.stalled:
            wanted.clear()
        for address in [address for address in self._subscriptions if address not in wanted]:
            self._subscriptions.pop(address).leave()
        for address in [address for address in wanted if address not in self._subscriptions]:
            self._subscriptions[address] = subscription = NodeSubscription(
                self._cluster,
                address,
                number=self._next_number(),
                options=self._options,
                inbox=self._inbox,
                resumer=self.resumer,
                changed=self._changed.fire,
            )
            tasks.start_soon(self._run_subscription, subscription)
        self._inbox.release_moved(self._is_from_leader)
        self._rebalance(tasks)

    def _is_from_leader(self, chunk: Chunk) -> bool:
        """Tell whether events came from their partition's leader, as far as that is known."""
        leaders = self._leaders()
        if chunk.partition >= len(leaders) or not leaders[chunk.partition]:
            return True
        leader = self._subscriptions.get(leaders[chunk.partition])
        return leader is not None and leader.attachment is chunk.attachment

    async def _run_subscription(self, subscription: NodeSubscription) -> None:
        try:
            await subscription.keep()
        except ChronosError as error:
            self._end(error)
            self._scope.cancel()

    async def _watch_leaders(self) -> None:
        while True:
            await self._cluster.leaders.changed.wait()
            self._changed.fire()

    async def _watch_silence(self) -> None:
        """Look up the leaders again while one of the nodes is silent.

        That node may have been replaced. Its successor waits only briefly for this consumer's
        leases, and would give up before the old connection times out.
        """
        while self._cluster.clustered:
            now_s = anyio.current_time()
            heard_s = min((one.connection.received_s for one in self._attachments()), default=now_s)
            left_s = heard_s + CLUSTER_QUIET_S + SILENT_S - now_s
            if left_s <= 0:
                await self._cluster.refresh(self._options.topic)
            await anyio.sleep(max(left_s, SILENT_S))

    async def _report_idleness(self) -> None:
        """Tell the nodes when the application waits, so that it gets events buffered elsewhere."""
        while True:
            await self._inbox.maybe_idle.wait()
            await anyio.sleep(IDLE_S)
            self._inbox.maybe_idle = anyio.Event()
            if self._inbox.is_idle:
                for subscription in self._subscriptions.values():
                    subscription.report_idle()

    async def _watch_starts(self) -> None:
        """Watch the announcements of starts while any is outstanding.

        Retract an announcement whose events have not started, so that the node can take them back
        if this consumer falls silent. If a node keeps us waiting, put its events last.
        """
        while True:
            await self._inbox.announcing.wait()
            is_busy = True
            while is_busy:
                began_s = anyio.current_time()
                await anyio.sleep(STARTS_S)
                is_busy = False
                for starts in filter(None, (one.starts for one in self._attachments())):
                    starts.retract(began_s)
                    if starts.waiting_since_s is not None and starts.waiting_since_s <= began_s:
                        self._inbox.defer(starts)
                    is_busy |= starts.is_ahead or starts.waiting_since_s is not None

    async def _close_on_request(self) -> None:
        """Wait for `Subscription.close`, then stop deliveries and release the buffer."""
        await self._inbox.closing.wait()
        for subscription in self._subscriptions.values():
            subscription.stop_deliveries()
        self._inbox.release_buffer()

    # ---- leases ------------------------------------------------------------------------------

    async def _keep_leases(self) -> None:
        """Periodically renew leases, and drop the events whose lease has expired."""
        while True:
            await self._inbox.wait_for_lease_check()
            now_s = anyio.current_time()
            self._inbox.expire(now_s)
            self.return_credits()
            if self._inbox.activity.stalled:
                self._changed.fire()
            for renewal in self._inbox.leases.due(now_s):
                with suppress(LeaseLost):
                    self._renew(renewal)

    async def _check_orphans(self) -> None:
        """After a reconnect or a change of leader, check that the running jobs have their leases."""
        while True:
            await self._changed.wait()
            if self._inbox.leases.orphans:
                await anyio.sleep(_RESUME_S)
                self.resumer.check_leases(self.attached)

    def _renew(self, renewal: Renewal) -> None:
        """Send a lease renewal, and record the new deadline once the node confirms it."""

        def on_response(response: m.Answer) -> None:
            # A failed renewal is retried at the next check.
            if isinstance(response, m.Done):
                self._inbox.leases.renewed(renewal, anyio.current_time())
            elif renewal.started and len(runs) <= MAX_RUNS:
                for chunk, indices in renewal.indices.items():
                    self._inbox.losses.check(renewal.attachment, chunk, indices, response)

        if renewal.started:  # A running job is activity, also while no node can renew its lease.
            self._inbox.activity.expect(renewal.requested_s)
        attachment = self.require_live(renewal.attachment)
        extend_ms = min(round(renewal.lease_s * 1000), MAX_EXTEND_MS)
        runs = renewal.runs()
        for start in range(0, len(runs), MAX_RUNS):
            part = runs[start : start + MAX_RUNS]
            attachment.extend(
                renewal.source, part, renewal.attempt, extend_ms, started=renewal.started
            ).then(on_response)

    # ---- credits of several nodes ------------------------------------------------------------

    async def _rotate_credits(self, tasks: TaskGroup) -> None:
        """Rebalance the credits periodically while a node has none.

        If there are fewer credits than nodes, the nodes take turns in having them.
        """
        credits_ = self._inbox.credits
        while True:
            if not credits_.starved:
                await self._starved.wait()
            await anyio.sleep(ROTATION_S)
            # Finish recalls before rotating, or the credits might always go to the same node.
            if credits_.scarce and not any(
                subscription.recalling for subscription in self._subscriptions.values()
            ):
                credits_.rotate()
            self._rebalance(tasks)

    def _rebalance(self, tasks: TaskGroup) -> None:
        """Move flow-control credits from nodes that have too many to nodes that have too few."""
        for subscription in self._subscriptions.values():
            if self._inbox.credits.excess(subscription.account):
                tasks.start_soon(self._recall, subscription)
        self.return_credits()

    async def _recall(self, subscription: NodeSubscription) -> None:
        with suppress(ChronosError):
            await subscription.recall()
        self.return_credits()

    # ---- helpers -----------------------------------------------------------------------------

    def _waits_s(self, *, stable: bool) -> Iterator[float]:
        """Return the seconds to wait between successive lookups of the partition leaders.

        The waits are longer once the consumer is subscribed on every leader (`stable`).
        """
        retry = self._cluster.retry
        return (
            Backoff(FIRST_REFRESH_S, REFRESH_S).delays_s(retry.unit) if stable else retry.delays_s()
        )

    def _attachments(self) -> list[Attachment]:
        return [one.attachment for one in self._subscriptions.values() if one.attachment]

    def _leaders(self) -> Sequence[str]:
        return self._cluster.leaders.all(self._options.topic) if self._cluster.clustered else ()

    def _confirmed(self, how: Callable[[Iterable[bool]], bool]) -> bool:
        """Tell whether there are subscriptions, and `any` or `all` of them are confirmed."""
        return bool(self._subscriptions) and how(
            subscription.confirmed for subscription in self._subscriptions.values()
        )

    def _end(
        self, failure: ChronosError | None, cause: m.ReleaseCause = "interrupted"
    ) -> list[ResponseFuture | None]:
        """Unsubscribe from every node, and return the futures of the nodes' responses."""
        for chunk in self._inbox.leases:
            self._inbox.losses.add(cause, chunk, chunk.held())
        self._inbox.losses.flush(self._options)
        self._inbox.end(failure)
        replies = [subscription.leave(cause) for subscription in self._subscriptions.values()]
        self._subscriptions.clear()
        self._changed.fire()
        return replies


async def _confirmed(reply: ResponseFuture | None) -> None:
    if reply is not None:
        with suppress(ChronosError):
            await reply.wait(m.Done)
