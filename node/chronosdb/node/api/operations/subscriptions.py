"""Operations that consume events as a member of a group."""

from contextlib import suppress

from chronosdb.node.api.access import Action, Kind, Resource
from chronosdb.node.api.base_session import BaseSession, Done, Work
from chronosdb.node.api.operation import client_error, operation
from chronosdb.node.api.resources import on_its_group, on_session
from chronosdb.node.groups.subscription import Holdings, Subscription
from chronosdb.node.partition.delivering.group import Group
from chronosdb.node.partition.delivering.members import LeaseReport
from chronosdb.node.partition.delivering.reasons import Reason
from chronosdb.node.partition.runs import decode_running, decode_runs, decode_times, encode_runs
from chronosdb.node.runtime.concurrency.future import Future
from chronosdb.sched import RunSet
from chronosdb.wal import WalError
from chronosdb.wire import messages as m
from chronosdb.wire.errors import (
    ChronosError,
    Conflict,
    InvalidArgument,
    NotFound,
    NotLeader,
    Overloaded,
)
from chronosdb.wire.messages.reports import MAX_TIMINGS, TIMING


def _joined_group(
    session: BaseSession, subscription: int, *_args: object, **_kwargs: object
) -> Resource:
    member = session._member(subscription)  # noqa: SLF001
    return Resource(Kind.GROUP, member.topic, member.group)


class SubscriptionOperations(BaseSession):
    """The `Session` methods that consume events as a member of a group."""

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
        self.submit_ack(subscription, partition, runs, since_ms, done=acked.set)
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
        final: bool = False,
        counts: bool = True,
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
            final=final,
            counts=counts,
            done=nacked.set,
        )
        await _succeeded(nacked)

    @operation(Action.CONSUME, on_its_group, m.Subscribe)
    async def submit_subscribe(
        self, request: m.Subscribe, *, client: str = "", done: Done[None]
    ) -> Work:
        """Create a subscription, and return an async function that the caller must run.

        That function joins the consumer group, and calls `done` before any event is delivered.
        `client` is the name shown in the group's member list.
        """
        assert self._sink is not None, "a subscription needs a session with a sink"
        number = request.subscription
        consumers = self._backend.consumers
        sink = self._sink
        if request.cooperative and (lacking := request.lacking()):
            raise InvalidArgument(
                f"a cooperative subscription needs {', '.join(lacking)}: upgrade this client to"
                " ChronosDB 0.12.0 or later"
            )
        if number in self._subscriptions:
            raise Conflict(f"subscription {number} already exists; subscribe with an unused id")
        member = Subscription(
            consumers.next_member_id(),
            request,
            client,
            sink.send,
            sink.has_capacity,
            monotonic_ms=self._backend.clock.monotonic_ms,
            output=self.output,
            on_ack_timeout=sink.review_silence,
        )
        topic = self._backend.metadata.view.topics.get(request.topic)
        self._tally.add(member.id, 1 if topic is None else topic.partitions)
        # Register before joining, so that an immediate unsubscribe finds the subscription.
        self._subscriptions[number] = member

        async def join() -> None:
            try:
                await self._open(request.topic)
                await consumers.join(member, done)
            except (ChronosError, WalError) as error:
                if self._subscriptions.get(number) is member:  # The number may have been reused.
                    del self._subscriptions[number]
                self._tally.remove(member.id)
                done(client_error(error))

        return join

    @operation(Action.CONSUME, _joined_group, m.Ack)
    def submit_ack(  # noqa: PLR0917 - the fields of `Ack`
        self,
        subscription: int,
        partition: int,
        runs: memoryview,
        since_ms: int = 0,
        background: bool = False,
        timings: bytes = b"",
        *,
        done: Done[None],
    ) -> None:
        """Queue an acknowledgement of delivered events.

        `runs` identifies the events, as encoded ranges of indexes in the partition's delivery
        order.
        """
        member = self._member(subscription)
        group = self._group(member, partition)
        if timings and (len(timings) % TIMING.size or len(timings) > MAX_TIMINGS * TIMING.size):
            raise InvalidArgument(
                f"an ack takes up to {MAX_TIMINGS} timings of {TIMING.size} bytes"
            )
        acked = decode_runs(runs)
        group.ack(acked, done, since_ms, member.id, awaited=not background, timings=timings)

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
        final: bool = False,
        counts: bool = True,
        error: m.ErrorTrace | None = None,
        since_ms: int = 0,
        done: Done[None],
    ) -> None:
        """Reject a delivery, to be retried after `delay_ms` (default: the topic's backoff).

        With `final`, the event becomes a dead letter instead. Unless the attempt `counts`, it does
        not bring the event closer to `max_attempts`.
        """
        member = self._member(subscription)
        self._group(member, partition).nack(
            member,
            position,
            attempt,
            delay_ms=delay_ms,
            reason=reason,
            outcome=done,
            final=final,
            counts=counts,
            error=error,
            generation=since_ms,
        )

    @operation(Action.CONSUME, _joined_group, m.Extend, inline=True)
    async def extend(
        self,
        subscription: int,
        partition: int,
        runs: memoryview,
        attempt: int,
        extend_ms: int,
        *,
        started: bool = False,
        since_ms: int = 0,
    ) -> None:
        """Extend the ack deadline of delivered events.

        `runs` identifies the events, as encoded ranges of indexes in the partition's delivery
        order.
        """
        member = self._member(subscription)
        self._group(member, partition).extend(
            member, decode_runs(runs), attempt, extend_ms, started=started, generation=since_ms
        )

    @operation(Action.CONSUME, _joined_group, m.Release, inline=True)
    async def release(
        self,
        subscription: int,
        partition: int,
        runs: memoryview,
        attempt: int,
        *,
        cause: m.ReleaseCause,
        since_ms: int = 0,
        reported_as: str | None = None,
    ) -> None:
        """Return delivered events to their group for immediate redelivery."""
        member = self._member(subscription)
        self._group(member, partition).requeue(
            member,
            decode_runs(runs),
            attempt,
            cause=cause,
            generation=since_ms,
            reported_as=Reason(reported_as or Reason.INTERRUPTED),
        )

    @operation(Action.CONSUME, _joined_group, m.Claim, inline=True)
    async def claim(
        self, subscription: int, partition: int, runs: memoryview, attempt: int, since_ms: int = 0
    ) -> memoryview:
        """Announce the start of delivered events, and return the ranges that may be started."""
        member = self._member(subscription)
        claimed = self._group(member, partition).claim(member, decode_runs(runs), attempt, since_ms)
        return memoryview(encode_runs(claimed))

    @operation(Action.CONSUME, on_session, m.Idle, inline=True)
    def report_idle(self, subscription: int) -> None:
        """Record that a subscription has a free handler. Do nothing if it has ended."""
        if (member := self._subscriptions.get(subscription)) is not None:
            member.report_idle()

    @operation(Action.CONSUME, on_session, m.Window)
    async def submit_window(
        self, subscription: int, until: int | None, *, is_idle: bool, done: Done[None]
    ) -> Work | None:
        """Limit a subscription's deliveries, and call `done` once it has the waiting events."""
        if (member := self._subscriptions.get(subscription)) is not None:
            member.set_window(until, is_idle=is_idle)
            if member.is_owed_events():

                async def serve() -> None:
                    await member.wait_until_served()
                    done(None)

                return serve
        done(None)
        return None

    @operation(Action.CONSUME, on_session, m.Starting, inline=True)
    def announce_starts(
        self, subscription: int, started: int, announced: int, *, confirms: bool = False
    ) -> None:
        """Record which events a subscription may start. Do nothing if it has ended."""
        if (member := self._subscriptions.get(subscription)) is not None:
            member.announce(started, announced, confirms=confirms)

    @operation(Action.CONSUME, on_session, m.EndPermits, inline=True)
    def end_permits(
        self,
        subscription: int,
        partition: int,
        runs: memoryview,
        since_ms: int,
        *,
        were_used: bool = True,
    ) -> None:
        """Record what has become of some permits. Do nothing if their leases have ended."""
        if (member := self._subscriptions.get(subscription)) is not None:
            permits = decode_runs(runs)
            with suppress(NotFound, NotLeader, Overloaded):
                group = self._group(member, partition)
                group.end_permits(member, permits, since_ms, were_used=were_used)

    @operation(Action.CONSUME, on_session, m.Buffered)
    def report_buffered(
        self, subscription: int, serial: int, runs: memoryview, running: bytes = b""
    ) -> None:
        """Take a subscription's answer to `Inquire`. Do nothing if it has ended."""
        if (member := self._subscriptions.get(subscription)) is not None:
            member.answer(serial, Holdings(RunSet(decode_runs(runs)), decode_times(running)))

    @operation(Action.CONSUME, on_session, m.HeldLeases)
    def report_leases(
        self,
        subscription: int,
        partition: int,
        serial: int,
        running: memoryview,
        finished: memoryview,
        *,
        more: bool = False,
    ) -> None:
        """Take a subscription's answer to `AskLeases`. Do nothing if it has ended."""
        report = LeaseReport(decode_running(running), decode_runs(finished), more)
        if (member := self._subscriptions.get(subscription)) is not None:
            member.report_leases(partition, serial, report)

    @operation(Action.CONSUME, on_session, m.Credit, inline=True)
    def grant_credits(self, subscription: int, credits: int, nbytes: int = 0) -> None:  # noqa: A002
        """Let a subscription receive `credits` more events. Do nothing if it has ended."""
        if (member := self._subscriptions.get(subscription)) is not None:
            member.grant(credits, nbytes)

    @operation(Action.CONSUME, on_session, m.Recall, inline=True)
    async def recall_credits(self, subscription: int, credits: int) -> int:  # noqa: A002
        """Reduce the number of events that a subscription may still receive by up to `credits`.

        Return the actual reduction.
        """
        member = self._subscriptions.get(subscription)
        return 0 if member is None else member.recall(credits)

    @operation(Action.CONSUME, on_session, m.Unsubscribe, inline=True)
    async def unsubscribe(self, subscription: int) -> None:
        """End a subscription, if it exists, so that its unacked events can be redelivered."""
        if (member := self._subscriptions.pop(subscription, None)) is not None:
            self._tally.remove(member.id)
            self._backend.consumers.leave(member, orderly=True)

    def _group(self, member: Subscription, partition: int) -> Group:
        return self._broker.partition(member.topic, partition).deliveries.group(member.group)


async def _succeeded(result: Future[ChronosError | None]) -> None:
    if (error := await result.get()) is not None:
        raise error
