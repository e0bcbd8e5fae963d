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

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias, TypeVar

import trio
from msgspec.structs import replace

from chronosdb.node.api import events
from chronosdb.node.api.access import (
    CLUSTER,
    SESSION,
    Action,
    Kind,
    Permission,
    Policy,
    Principal,
    Resource,
)
from chronosdb.node.api.backend import Backend
from chronosdb.node.api.operation import client_error, operation
from chronosdb.node.controller.operations import Operations
from chronosdb.node.groups.redrive import Redrive
from chronosdb.node.groups.subscription import Subscription
from chronosdb.node.partition import pending
from chronosdb.node.partition.partition import Partition
from chronosdb.node.partition.runs import decode_runs
from chronosdb.node.partition.stored.records import SettleReason
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.partition.writing.proposals import Placement
from chronosdb.node.peers.fanout_messages import NO_REQUEST, ForwardPublish
from chronosdb.node.replay.streams import Replays
from chronosdb.node.runtime.future import Future, await_callback
from chronosdb.raft import TopicInfo
from chronosdb.wal import WalError
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, NotFound
from chronosdb.wire.limits import MAX_TIME_MS

T = TypeVar("T")

#: A completion callback.
Done: TypeAlias = Callable[[T | ChronosError], None]
#: The slow part of a request. The caller must run it, and may do so alongside later requests.
Work: TypeAlias = Callable[[], Awaitable[None]]

#: A redriven dead letter counts as acked, because its event is back in the source topic.
_SETTLE_REASONS: Final = {"redriven": SettleReason.ACKED, "purged": SettleReason.PURGED}


@dataclass(frozen=True, slots=True)
class Sink:
    """The client connection to which a session sends delivered and replayed events."""

    #: Takes a `Deliver`, `Replayed`, `ReplayEnd` or `Closing` message without blocking.
    send: Callable[[m.Message], None]
    #: Output pauses when this returns False, and resumes on `Session.wake`.
    has_capacity: Callable[[], bool]
    #: Starts a background task.
    spawn: Callable[[Work], None]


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


# These functions derive a resource, or further permissions, from an operation's arguments.


def _topic(_: Session, topic: str, *_args: object, **_kwargs: object) -> Resource:
    return Resource(Kind.TOPIC, topic)


def _named_topic(_: Session, name: str, *_args: object, **_kwargs: object) -> Resource:
    return Resource(Kind.TOPIC, name)


def _replayed_topic(_: Session, request: m.Replay) -> Resource:
    return Resource(Kind.TOPIC, request.topic)


def _group(_: Session, topic: str, group: str, *_args: object, **_kwargs: object) -> Resource:
    return Resource(Kind.GROUP, topic, group)


def _group_to_join(_: Session, request: m.Subscribe, **_kwargs: object) -> Resource:
    return Resource(Kind.GROUP, request.topic, request.group)


def _joined_group(
    session: Session, subscription: int, *_args: object, **_kwargs: object
) -> Resource:
    member = session._member(subscription)  # noqa: SLF001
    return Resource(Kind.GROUP, member.topic, member.group)


def _schedule(_: Session, name: str, *_args: object, **_kwargs: object) -> Resource:
    return Resource(Kind.SCHEDULE, name)


def _previewed(_: Session, what: str | m.Timetable, **_kwargs: object) -> Resource:
    return Resource(Kind.SCHEDULE, what) if isinstance(what, str) else SESSION


def _cluster(*_args: object, **_kwargs: object) -> Resource:
    return CLUSTER


def _session(*_args: object, **_kwargs: object) -> Resource:
    return SESSION


def _publish_to_topic(
    *_args: object, spec: m.ScheduleSpec, **_kwargs: object
) -> tuple[Permission, ...]:
    return (Permission(Action.PUBLISH, Resource(Kind.TOPIC, spec.topic)),)


def _describe_topic(_: Session, topic: str | None = None) -> tuple[Permission, ...]:
    return () if topic is None else (Permission(Action.DESCRIBE, Resource(Kind.TOPIC, topic)),)


class Session:
    """The operations of one principal, and the subscriptions and replays that it has open."""

    def __init__(
        self,
        backend: Backend,
        policy: Policy,
        principal: Principal,
        sink: Sink | None,
        *,
        prevalidated: bool,
    ) -> None:
        self.policy = policy
        self.principal = principal
        self.prevalidated = prevalidated
        self._backend = backend
        self._broker = backend.broker
        self._redrive = Redrive(backend.broker, backend.consumers)
        self._sink = sink
        #: Invariant: each subscription has joined its group or is about to.
        self._subscriptions: dict[int, Subscription] = {}
        self._replays = (
            None
            if sink is None
            else Replays(self._broker, sink.send, sink.has_capacity, sink.spawn)
        )

    def wake(self) -> None:
        """Resume subscriptions and replays once the client's connection can take more output."""
        for subscription in self._subscriptions.values():
            subscription.wake()
        if self._replays is not None:
            self._replays.wake()

    def close(self) -> None:
        """End all subscriptions and replays. Leased events become available to other consumers."""
        for subscription in self._subscriptions.values():
            self._backend.consumers.leave(subscription)
        self._subscriptions.clear()
        if self._replays is not None:
            self._replays.close()

    # Events

    @operation(Action.PUBLISH, _topic, m.Publish)
    async def publish(
        self,
        topic: str,
        partition: int,
        batch: bytes | memoryview,
        *,
        acks: int | None = None,
        partitions: int = 0,
    ) -> events.PublishResult:
        """Store an encoded batch atomically. `acks` defaults to the topic's setting."""
        checked = _checked_batch(batch)
        request = ForwardPublish(topic, partition, checked.blob, acks, partitions)
        return await self._backend.forwarder.publish(request, checked)

    @operation(Action.READ, _topic, m.Get)
    async def get(
        self, topic: str, partition: int, message_id: bytes, *, partitions: int = 0
    ) -> m.GetReply:
        """Look up an event by message id. The result's `state` is empty if the id is unknown."""
        request = m.Get(NO_REQUEST, topic, partition, message_id, partitions)
        return await self._backend.forwarder.get(request)

    @operation(Action.CHANGE, _topic, m.Change)
    async def cancel(
        self, topic: str, partition: int, message_id: bytes, *, partitions: int = 0
    ) -> Change:
        """Cancel a pending event."""
        request = m.Change(NO_REQUEST, topic, partition, message_id, None, partitions)
        return await self._backend.forwarder.change(request)

    @operation(Action.CHANGE, _topic, m.Change)
    async def reschedule(
        self, topic: str, partition: int, message_id: bytes, due_ms: int, *, partitions: int = 0
    ) -> Change:
        """Change the due time of a pending event."""
        _check_due(due_ms)
        request = m.Change(NO_REQUEST, topic, partition, message_id, due_ms, partitions)
        return await self._backend.forwarder.change(request)

    @operation(Action.PUBLISH, _topic, m.Publish)
    async def submit_publish(
        self,
        topic: str,
        partition: int,
        batch: bytes | memoryview,
        *,
        acks: int | None = None,
        partitions: int = 0,
        done: Done[m.Published],
    ) -> None:
        """Queue a batch of events for writing to a partition that this node leads."""

        def stored(result: Placement | ChronosError) -> None:
            done(result if isinstance(result, ChronosError) else events.encode_placement(result))

        checked = _checked_batch(batch)
        (await self._partition(topic, partition, partitions)).publish(checked, stored, acks)

    @operation(Action.READ, _topic, m.Get)
    async def submit_get(
        self,
        topic: str,
        partition: int,
        message_id: bytes,
        *,
        partitions: int = 0,
        done: Done[m.GetReply],
    ) -> Work | None:
        """Look up an event by message id and pass the result to the `done` callback.

        If that needs a disk read, return an async function that the caller must run to finish.
        """
        leader = await self._partition(topic, partition, partitions)
        found = leader.find(message_id)
        if found is None:
            done(events.NO_EVENT)
            return None
        if (cached := leader.events.cached.event(found.offset)) is not None:
            done(events.encode_event(found, cached))
            return None

        async def read() -> None:
            try:
                done(events.encode_event(found, await leader.events.one(found.offset)))
            except (ChronosError, WalError) as error:
                done(client_error(error))

        return read

    @operation(Action.CHANGE, _topic, m.Change)
    async def submit_change(
        self,
        topic: str,
        partition: int,
        message_id: bytes,
        due_ms: int | None,
        *,
        partitions: int = 0,
        done: Done[Change],
    ) -> None:
        """Queue the rescheduling of an event, or its cancellation if `due_ms` is None."""
        if due_ms is not None:
            _check_due(due_ms)
        (await self._partition(topic, partition, partitions)).change(message_id, due_ms, done)

    @operation(Action.READ, _topic, m.ListPending)
    async def list_pending(
        self,
        topic: str,
        partition: int,
        *,
        start_ms: int,
        end_ms: int,
        key: bytes | None = None,
        after: tuple[int, int] | None = None,
        limit: int,
        page_bytes: int = 0,
    ) -> m.PendingPage:
        """Return a page of the pending events due in [start_ms, end_ms).

        To continue, pass the page's `next` field as the `after` argument.
        """
        leader = await self._partition(topic, partition)
        page = await pending.page(leader, pending.Range(start_ms, end_ms, key), after, limit)
        return await events.read_page(leader, page, page_bytes)

    @operation(Action.READ, _topic, m.CountPending)
    async def count_pending(
        self, topic: str, partition: int, *, start_ms: int, end_ms: int, key: bytes | None = None
    ) -> int:
        """Count the pending events due in [start_ms, end_ms)."""
        leader = await self._partition(topic, partition)
        return await pending.count(leader, pending.Range(start_ms, end_ms, key))

    @operation(Action.CHANGE, _topic, m.CancelWhere)
    async def cancel_where(
        self,
        topic: str,
        partition: int,
        *,
        start_ms: int,
        end_ms: int,
        key: bytes | None = None,
        after: tuple[int, int] | None = None,
        limit: int,
        dry_run: bool = False,
    ) -> m.CancelledWhere:
        """Cancel up to `limit` pending events due in [start_ms, end_ms)."""
        leader = await self._partition(topic, partition)
        page = await pending.page(leader, pending.Range(start_ms, end_ms, key), after, limit)
        count = page.rows.size
        if count and not dry_run:
            offsets, due_ms = page.rows.offsets.tolist(), range(start_ms, end_ms)
            count = await await_callback(partial(leader.cancel_many, offsets, due_ms))
        return m.CancelledWhere(NO_REQUEST, count, page.next)

    # Subscriptions

    async def subscribe(self, request: m.Subscribe, *, client: str = "") -> None:
        """Subscribe to a topic and wait until the subscription has joined its consumer group."""
        joined = Future[ChronosError | None]()
        join = await self.submit_subscribe(request, client=client, done=joined.set)
        await join()
        await _succeeded(joined)

    async def ack(
        self, subscription: int, partition: int, runs: memoryview, since_ms: int = 0
    ) -> None:
        """Acknowledge delivered events and wait until the acknowledgement is committed."""
        acked = Future[ChronosError | None]()
        await self.submit_ack(subscription, partition, runs, since_ms, done=acked.set)
        await _succeeded(acked)

    async def nack(
        self,
        subscription: int,
        partition: int,
        position: int,
        attempt: int,
        *,
        delay_ms: int | None = None,
        reason: str = "",
    ) -> None:
        """Reject a delivered event so that it is retried, and wait for the result."""
        nacked = Future[ChronosError | None]()
        await self.submit_nack(
            subscription,
            partition,
            position,
            attempt,
            delay_ms=delay_ms,
            reason=reason,
            done=nacked.set,
        )
        await _succeeded(nacked)

    @operation(Action.CONSUME, _group_to_join, m.Subscribe)
    async def submit_subscribe(
        self, request: m.Subscribe, *, client: str = "", done: Done[None]
    ) -> Work:
        """Create a subscription, and return an async function that the caller must run.

        That function joins the consumer group, and calls `done` before any event is delivered.
        `client` is the name shown in the group's member list.
        """
        assert self._sink is not None, "a subscription needs a session with a sink"
        number, consumers, sink = request.subscription, self._backend.consumers, self._sink
        if number in self._subscriptions:
            raise Conflict(f"subscription {number} already exists; subscribe with an unused id")
        member = Subscription(
            consumers.next_member_id(), request, client, sink.send, sink.has_capacity
        )
        # Register before joining, so that an immediate unsubscribe finds the subscription.
        self._subscriptions[number] = member

        async def join() -> None:
            try:
                await self._open(request.topic)
                await consumers.join(member, done)
            except (ChronosError, WalError) as error:
                if self._subscriptions.get(number) is member:  # The number may have been reused.
                    del self._subscriptions[number]
                done(client_error(error))

        return join

    @operation(Action.CONSUME, _joined_group, m.Ack)
    async def submit_ack(
        self,
        subscription: int,
        partition: int,
        runs: memoryview,
        since_ms: int = 0,
        *,
        done: Done[None],
    ) -> None:
        """Queue an acknowledgement of delivered events.

        `runs` identifies the events, as encoded ranges of indexes in the partition's delivery
        order.
        """
        member = self._member(subscription)
        dispatcher = self._broker.partition(member.topic, partition).dispatcher
        dispatcher.ack(member.group, decode_runs(runs), done, since_ms)

    @operation(Action.CONSUME, _joined_group, m.Nack)
    async def submit_nack(
        self,
        subscription: int,
        partition: int,
        position: int,
        attempt: int,
        *,
        delay_ms: int | None = None,
        reason: str = "",
        done: Done[None],
    ) -> None:
        """Reject a delivery, to be retried after `delay_ms` (default: the topic's backoff)."""
        member = self._member(subscription)
        self._broker.partition(member.topic, partition).dispatcher.nack(
            member.group, member, position, attempt, delay_ms=delay_ms, reason=reason, outcome=done
        )

    @operation(Action.CONSUME, _joined_group, m.Extend)
    async def extend(
        self, subscription: int, partition: int, runs: memoryview, attempt: int, extend_ms: int
    ) -> None:
        """Extend the ack deadline of delivered events.

        `runs` identifies the events, as encoded ranges of indexes in the partition's delivery
        order.
        """
        member = self._member(subscription)
        dispatcher = self._broker.partition(member.topic, partition).dispatcher
        dispatcher.extend(member.group, member, decode_runs(runs), attempt, extend_ms)

    @operation(Action.CONSUME, _session, m.Credit)
    async def grant_credits(self, subscription: int, credits: int) -> None:  # noqa: A002
        """Let a subscription receive `credits` more events. Do nothing if it has ended."""
        if (member := self._subscriptions.get(subscription)) is not None:
            member.grant(credits)

    @operation(Action.CONSUME, _session, m.Recall)
    async def recall_credits(self, subscription: int, credits: int) -> int:  # noqa: A002
        """Reduce the number of events that a subscription may still receive by up to `credits`.

        Return the actual reduction.
        """
        member = self._subscriptions.get(subscription)
        return 0 if member is None else member.recall(credits)

    @operation(Action.CONSUME, _session, m.Unsubscribe)
    async def unsubscribe(self, subscription: int) -> None:
        """End a subscription, if it exists, so that its unacked events can be redelivered."""
        if (member := self._subscriptions.pop(subscription, None)) is not None:
            self._backend.consumers.leave(member)

    # Replays

    @operation(Action.READ, _replayed_topic, m.Replay)
    async def open_replay(self, request: m.Replay) -> m.ReplayPlace:
        """Start streaming a partition's stored events to the client.

        Returns the point at which the stream starts, before the first event is sent.
        """
        assert self._replays is not None, "a replay needs a session with a sink"
        await self._open(request.topic, request.partition)
        return self._replays.open(request)

    @operation(Action.READ, _session, m.ReplayCredit)
    async def grant_replay_credit(self, stream: int, credit: int) -> None:
        """Allow a replay stream to send `credit` more bytes of events to the client."""
        if self._replays is not None:
            self._replays.credit(stream, credit)

    @operation(Action.READ, _session, m.ReplayEnd)
    async def end_replay(self, stream: int) -> None:
        """Stop a replay, if it is still running."""
        if self._replays is not None:
            self._replays.end(stream)

    # Topics

    @operation(Action.DESCRIBE, _session, m.ListTopics)
    async def list_topics(self) -> list[m.TopicInfo]:
        """Return the topics that the principal may describe, sorted by name."""
        return [
            self._topic_info(t) for t in self._broker.topics() if self._may_describe_topic(t.name)
        ]

    @operation(Action.DESCRIBE, _named_topic, m.DescribeTopic)
    async def describe_topic(self, name: str) -> m.TopicReply:
        """Return a topic's settings and partition leaders."""
        return self._topic_reply(self._broker.topic(name))

    @operation(Action.ADMINISTER, _named_topic, m.CreateTopic)
    async def create_topic(
        self, name: str, partitions: int, settings: dict[str, int]
    ) -> m.TopicReply:
        """Create a topic, or confirm that an identical topic exists."""
        info, created = await self._broker.create_topic(name, partitions, settings)
        return self._topic_reply(info, created=created)

    @operation(Action.ADMINISTER, _named_topic, m.UpdateTopic)
    async def update_topic(
        self, name: str, settings: dict[str, int], reset: list[str]
    ) -> m.TopicReply:
        """Change a topic's `settings`, and restore the defaults of those named in `reset`."""
        check = self._backend.schedules.check_max_delay
        return self._topic_reply(await self._broker.update_topic(name, settings, reset, check))

    @operation(Action.ADMINISTER, _named_topic, m.DeleteTopic)
    async def delete_topic(self, name: str) -> None:
        """Delete a topic that has no consumers, with its groups and events."""
        await self._backend.groups.delete_topic(name)

    # Consumer groups and dead letters

    @operation(Action.DESCRIBE, _topic, m.ListGroups)
    async def list_groups(self, topic: str) -> list[m.GroupSummary]:
        """Return the groups of a topic that the principal may describe, sorted by name."""
        await self._open(topic)
        groups = await self._backend.groups.summaries(topic)
        return [g for g in groups if self._may(Action.DESCRIBE, Kind.GROUP, topic, g.name)]

    @operation(Action.DESCRIBE, _group, m.DescribeGroup)
    async def describe_group(self, topic: str, group: str) -> m.GroupInfo:
        """Return a group's members and its progress in each partition."""
        await self._open(topic)
        return await self._backend.groups.describe(topic, group)

    @operation(Action.ADMINISTER, _group, m.ResetGroup)
    async def reset_group(
        self, topic: str, group: str, to: str | int, *, dry_run: bool = False, force: bool = False
    ) -> list[m.GroupMove]:
        """Reset a group's cursors to "earliest", "latest" or a time in epoch milliseconds."""
        await self._open(topic)
        return list(
            await self._backend.groups.reset(topic, group, to, dry_run=dry_run, force=force)
        )

    @operation(Action.ADMINISTER, _group, m.DeleteGroup)
    async def delete_group(self, topic: str, group: str) -> None:
        """Delete a group that has no members."""
        await self._open(topic)
        await self._backend.groups.delete(topic, group)

    @operation(Action.READ, _topic, m.ListDeadLetters)
    async def list_dead_letters(
        self, topic: str, partition: int, position: int, limit: int
    ) -> m.DeadLettersPage:
        """Return a page of the dead letters that have not been republished or purged.

        The page starts at `position`, an index in the partition's delivery order.
        """
        await self._open(topic, partition)
        return await self._redrive.page(NO_REQUEST, topic, partition, position, limit)

    @operation(Action.CHANGE, _topic, m.SettleDeadLetters)
    async def settle_dead_letters(
        self, topic: str, partition: int, runs: memoryview, outcome: str
    ) -> None:
        """Record that dead letters have been dealt with, so that they are no longer listed.

        `outcome` is "redriven" if the caller has republished them, or "purged" to discard them.
        """
        await self._open(topic, partition)
        await self._redrive.settle(topic, partition, decode_runs(runs), _SETTLE_REASONS[outcome])

    # Schedules

    @operation(Action.ADMINISTER, _schedule, m.PutSchedule, also=_publish_to_topic)
    async def put_schedule(
        self, name: str, *, spec: m.ScheduleSpec, paused: bool = False
    ) -> m.ScheduleReply:
        """Create or replace a schedule."""
        schedule, created = await self._backend.schedules.put(name, spec, paused=paused)
        return m.ScheduleReply(NO_REQUEST, schedule, created)

    @operation(Action.READ, _schedule, m.GetSchedule)
    async def get_schedule(self, name: str) -> m.Schedule:
        """Return a schedule, including its payload."""
        return await self._backend.schedules.get(name)

    @operation(Action.READ, _session, m.ListSchedules)
    async def list_schedules(self, after: str = "") -> m.SchedulesPage:
        """Return a page of the schedules that the caller may read.

        To get the next page, pass the last schedule name of this page as `after`.
        """
        while True:
            page, more = self._backend.schedules.page(after)
            visible = [s for s in page if self._may(Action.READ, Kind.SCHEDULE, s.name)]
            # Clients continue from the last name, so only the final page may be empty.
            if visible or not more:
                return m.SchedulesPage(NO_REQUEST, visible, more)
            after = page[-1].name
            await trio.lowlevel.checkpoint()

    @operation(Action.ADMINISTER, _schedule, m.PauseSchedule)
    async def pause_schedule(self, name: str, *, paused: bool) -> m.Schedule:
        """Pause or resume a schedule."""
        return await self._backend.schedules.pause(name, paused=paused)

    @operation(Action.ADMINISTER, _schedule, m.DeleteSchedule)
    async def delete_schedule(self, name: str) -> None:
        """Delete a schedule and cancel its pending events."""
        await self._backend.schedules.delete(name)

    @operation(Action.DESCRIBE, _previewed, m.PreviewSchedule)
    async def preview_schedule(
        self, what: str | m.Timetable, *, after_ms: int | None = None, count: int
    ) -> list[int]:
        """Return the next occurrence times of a stored schedule or an unsaved recurrence rule."""
        return await self._backend.schedules.preview(what, after_ms, count)

    # Cluster

    @operation(Action.DESCRIBE, _cluster, m.Stats)
    async def stats(self) -> m.NodeStats:
        """Return this node's statistics, limited to the topics that the principal may describe."""
        stats = await self._backend.stats.read()
        topics = [topic for topic in stats.topics if self._may_describe_topic(topic.name)]
        return replace(stats, topics=topics, log_bytes=sum(topic.log_bytes for topic in topics))

    @operation(Action.DESCRIBE, _cluster, m.DescribeCluster, also=_describe_topic)
    async def describe_cluster(self, topic: str | None = None) -> m.ClusterReply:
        """Return the cluster's nodes and problems, and the replicas of `topic` if given."""
        if topic is not None:
            await self._open(topic)
        cluster, partitions = await self._backend.admin.overview.describe(topic)
        problems = [
            p for p in cluster.problems or () if not p.topic or self._may_describe_topic(p.topic)
        ]
        return m.ClusterReply(NO_REQUEST, replace(cluster, problems=problems), partitions)

    @operation(Action.OPERATE, _cluster, m.AddNode)
    async def add_node(self, node: str, peer_address: str, rack: str = "") -> None:
        """Admit a node to the cluster, or update its peer address and rack."""
        await self._operations.add_node(node, peer_address, rack)

    @operation(Action.OPERATE, _cluster, m.DrainNode)
    async def drain_node(self, node: str, *, undo: bool = False) -> int:
        """Start or stop moving replicas off a node. Return the number of reassignments left."""
        if undo:
            await self._operations.undrain_node(node)
            return 0
        return await self._operations.drain_node(node)

    @operation(Action.OPERATE, _cluster, m.RemoveNode)
    async def remove_node(self, node: str, *, force: bool = False) -> int:
        """Remove a node from the cluster. Return the number of reassignments left."""
        return await self._operations.remove_node(node, force=force)

    @operation(Action.OPERATE, _cluster, m.TransferLeader)
    async def transfer_leader(
        self, topic: str | None, partition: int, to: str, *, unclean: bool = False
    ) -> None:
        """Make node `to` the leader of a partition, or the Raft leader if `topic` is None."""
        if topic is None:
            await self._operations.transfer_metadata(to)
        elif unclean:
            await self._operations.elect_unclean(topic, partition, to)
        else:
            await self._operations.transfer_partition(topic, partition, to)

    @operation(Action.OPERATE, _cluster, m.Rebalance)
    async def rebalance(self, *, cancel: bool = False) -> int:
        """Start or cancel a rebalance of replicas. Return the number of reassignments left."""
        if cancel:
            await self._operations.cancel_moves()
            return 0
        return await self._operations.rebalance()

    @operation(Action.ADMINISTER, _topic, m.SetReplication)
    async def set_replication(self, topic: str, replication: int) -> int:
        """Change a topic's replication factor. Return the number of reassignments left."""
        await self._operations.set_replication(topic, replication)
        return await self._operations.moves_left()

    @operation(Action.DESCRIBE, _cluster, m.DescribeUpgrade)
    async def describe_upgrade(self) -> m.UpgradeStatus:
        """Return the cluster's feature level (format version) and each node's highest level."""
        return self._backend.admin.finalizer.status()

    @operation(Action.OPERATE, _cluster, m.FinalizeUpgrade)
    async def finalize_upgrade(self) -> m.UpgradeStatus:
        """Finish a rolling upgrade by enabling the new version's formats. Cannot be undone."""
        await self._backend.admin.finalizer.finalize()
        return self._backend.admin.finalizer.status()

    # Backups

    @operation(Action.OPERATE, _cluster, m.ReadMetadata)
    async def read_metadata(self, version: int | None = None, skip: int = 0) -> m.MetadataPage:
        """Return part of a serialized metadata snapshot, starting at byte `skip`.

        If `version` is None, take a new snapshot. Otherwise continue reading that version.
        """
        return await self._backend.exporter.read_metadata(m.ReadMetadata(NO_REQUEST, version, skip))

    @operation(Action.OPERATE, _cluster, m.DescribeLog)
    async def describe_log(self, log: m.LogName) -> m.LogRange:
        """Return the start and end of a partition's committed log.

        If the partition has never been used, this call does not create a log for it.
        """
        return await self._backend.exporter.describe_log(m.DescribeLog(NO_REQUEST, log))

    @operation(Action.OPERATE, _cluster, m.ReadLog)
    async def read_log(
        self, log: m.LogName, start: m.LogPoint, max_bytes: int, skip: int = 0
    ) -> m.LogPage:
        """Return a page of committed log records, beginning at `start`."""
        request = m.ReadLog(NO_REQUEST, log, start, max_bytes, skip)
        return await self._backend.exporter.read_log(request)

    async def _open(self, topic: str, index: int | None = None) -> None:
        """Open a topic's partitions, or only partition `index`, unless they are already open.

        Errors are ignored here. The caller gets an error when it tries to use the partition.
        """
        with suppress(ChronosError):
            await self._broker.ensure_open(topic, index)

    async def _partition(self, topic: str, index: int, expected_count: int = 0) -> Partition:
        if self._broker.unopened(topic, index):
            await self._open(topic, index)
        return self._broker.partition(topic, index, expected_count)

    def _member(self, subscription: int) -> Subscription:
        member = self._subscriptions.get(subscription)
        if member is None or not member.joined:
            raise NotFound(f"this connection has no subscription {subscription}")
        return member

    def _may(self, action: Action, kind: Kind, name: str, group: str = "") -> bool:
        return self.policy.allows(self.principal, Permission(action, Resource(kind, name, group)))

    def _may_describe_topic(self, name: str) -> bool:
        return self._may(Action.DESCRIBE, Kind.TOPIC, name)

    def _topic_info(self, info: TopicInfo) -> m.TopicInfo:
        leaders = self._broker.leaders(info)
        return m.TopicInfo(
            info.name, info.partitions, dict(info.settings), leaders, info.created_ms
        )

    def _topic_reply(self, info: TopicInfo, *, created: bool = False) -> m.TopicReply:
        nodes, version = self._broker.addresses(), self._broker.version
        return m.TopicReply(NO_REQUEST, self._topic_info(info), created, nodes, version)

    @property
    def _operations(self) -> Operations:
        operations = self._backend.admin.operations
        if operations is None:
            raise InvalidArgument(
                "this operation needs a cluster, but the node is standalone; see"
                " docs/operations.md to convert it"
            )
        return operations


def _checked_batch(blob: bytes | memoryview) -> EventBatch:
    batch = EventBatch(blob)
    batch.check_limits()
    return batch


def _check_due(due_ms: int) -> None:
    if due_ms > MAX_TIME_MS:
        raise InvalidArgument(f"schedule_ts {due_ms} is after {MAX_TIME_MS} ms, the latest allowed")


async def _succeeded(result: Future[ChronosError | None]) -> None:
    if (error := await result.get()) is not None:
        raise error
