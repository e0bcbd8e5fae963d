"""One channel's subscriptions to stored queues, and the messages that it has not acked yet."""

import logging
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, TypeAlias
from weakref import WeakValueDictionary

from chronosdb.client import ChronosError, ConnectionLost, ErrorTrace, NotFound
from chronosdb.client.sync import SyncClient, SyncDelivery
from chronosdb.contrib.celery.budget import Allowance, most_credits, period_at
from chronosdb.contrib.celery.names import GROUP
from chronosdb.contrib.celery.runtime import new_lock, now_s
from chronosdb.contrib.celery.topics import group_mode

log: Final = logging.getLogger("chronosdb.celery")

#: The longest that the client renews a lease, and how long a task may hold the GIL.
_MAX_RUNTIME: Final = "366d"
_MAX_STALL: Final = "10m"
#: The prefetch count that stands for "unlimited".
_UNLIMITED: Final = 65_535
_FETCH_MAX: Final = 256
#: How many acked messages are remembered, so as not to run one twice. A failover can deliver an
#: event again before its ack arrives.
_ACKS_KEPT: Final = 10_000

#: Identifies an event across its deliveries: its topic, partition, generation, position and due time.
#: A job that somebody runs again keeps its position, and has a new due time.
Identity: TypeAlias = tuple[str, int, int, int, int]
ReleaseReason: TypeAlias = Literal["interrupted", "nacked", "timed_out", "worker_lost"]


class StartControl(NamedTuple):
    """Which tasks of a Celery worker are certain to be checked before they start; see `starts`."""

    #: Their names. It includes None, for a message without a name, if those are all the tasks.
    checked: frozenset[str | None]
    #: The most messages that the worker can start soon, if that is known.
    most_slots: int | None = None
    #: Whether a running task keeps the worker from looking at its other messages.
    blocks: bool = False


class Feed:
    """A subscription to one topic, for the consumer with the given `tag`.

    It is one of `feeds` that share a band's buffer; see `budget`. A consumer with a `control`
    reserves its messages, and calls `Leases.start` before it works on one.
    """

    def __init__(
        self,
        db: SyncClient,
        topic: str,
        tag: str,
        rank: tuple[int, int],
        *,
        prefetch: int,
        feeds: int,
        wake: Callable[[], None],
        slots: int | None = None,
        control: StartControl | None = None,
    ) -> None:
        self.topic = topic
        self.tag = tag
        self.rank = rank
        self.allowance = Allowance(db.topic(topic).partitions if tag else 1, prefetch, feeds)
        self.control = control
        self.reserves = control is not None
        #: Whether a poll may return events.
        self.ready = True
        self._wake = wake
        self._stack = ExitStack()
        self.events = self._stack.enter_context(
            db.consume(
                topic,
                group=GROUP,
                mode="fair" if group_mode(db, topic) == "fair" else "shared",
                credits=self.allowance.credits,
                max_runtime=_MAX_RUNTIME,
                max_stall=_MAX_STALL,
                slots=slots,
                reserves=self.reserves,
            )
        )

    def poll(self, limit: int) -> list[SyncDelivery]:
        """Return up to `limit` events that have arrived."""
        # Clear this first, because the callback can set it again before `poll` returns.
        self.ready = False
        try:
            events = list(self.events.poll(limit, on_ready=self._on_ready, reserve=self.reserves))
        except NotFound as error:
            # Celery reconnects after this error, and declares the queue again.
            raise ConnectionLost(f"the subscription has ended: {error.message}") from error
        if len(events) == limit:
            self.ready = True
        return events

    def close(self) -> None:
        """Wait for the acks, and return the other events to the group."""
        self._stack.close()

    def _on_ready(self) -> None:
        self.ready = True
        self._wake()


class Ending(NamedTuple):
    """How a task has ended: the arguments of `Delivery.report`, and the reason if it is requeued."""

    ended_as: Literal[
        "succeeded", "failed", "retried", "ignored", "cancelled", "terminated", "expired"
    ]
    reason: str = ""
    error: ErrorTrace | None = None
    repeats_as: ReleaseReason = "nacked"


SUCCEEDED: Final = Ending("succeeded")


@dataclass(slots=True, weakref_slot=True, eq=False)
class Lease:
    """A message that the channel holds, with its latest delivery."""

    identity: Identity
    feed: Feed
    event: SyncDelivery
    #: Whether its consumer is working on it.
    started: bool
    #: The channel's acked messages. A finished one is kept as its ending, which takes less memory.
    acked: dict[Identity, Lease | Ending | None]
    #: Whether it may go to another worker until it starts.
    is_movable: bool = False
    #: Whether it stays in this worker until then; see `Leases.hand_over`.
    is_pinned: bool = False
    task: str | None = None
    #: Whether its request has gone to the pool, which tells how it ends; see `outcomes`.
    is_followed: bool = False
    ending: Ending | None = None
    is_acked: bool = False
    is_reported: bool = False

    def end(self, ending: Ending) -> None:
        """Note how the task has ended, unless that is known, and report it if it is acked."""
        self.ending = self.ending or ending
        if self.is_acked:
            self._report(self.ending)

    def send_ack(self) -> None:
        """Ack the latest delivery with all that is known of the task."""
        if self.ending is None:
            self.event.ack_early(will_report=self.is_followed)
        self.is_acked = True
        if self.ending is not None:  # Another thread may have just set it.
            self._report(self.ending)
        elif not self.is_followed:
            self.keep_as(None)

    def keep_as(self, ending: Ending | None) -> None:
        """Have only the ending remembered for a further delivery, without its traceback."""
        if self.identity in self.acked:
            self.acked[self.identity] = (
                ending._replace(error=None) if ending and ending.error else ending
            )

    def _report(self, ending: Ending) -> None:
        if not self.is_reported:
            self.is_reported = True
            self.keep_as(ending)
            try:
                self.event.report(ending.ended_as, ending.reason, error=ending.error)
            except ChronosError as error:
                log.warning("the outcome of %r is not stored: %r", self.event.message_id, error)

    def allow_move(self) -> bool:
        """Let the message go to another worker until it starts. Return False if it has gone."""
        self.is_movable = True
        return self.event.allow_move()


#: The leases of the tasks that this process has received, by task id.
RECEIVED: Final[WeakValueDictionary[object, Lease]] = WeakValueDictionary()
#: The tasks that Celery has cancelled, and that may yet turn out to have ended by themselves.
CANCELLED: Final[list[Lease]] = []


class Leases:
    """The messages of one channel, limited by its prefetch count.

    The client renews their leases for as long as they are held. Further events wait in the client's
    buffer, from where they can move to idle workers. With that buffer, an urgent band has its next
    message ready, and so stays ahead of the others.
    """

    def __init__(self, db: SyncClient, wake: Callable[[], None]) -> None:
        self._db = db
        self._wake = wake
        self._prefetch = _UNLIMITED
        self._period = 0
        #: The feeds of active consumers, the least recently served first.
        self._feeds: list[Feed] = []
        #: The feeds that have no consumer any more, and stay open until their messages are settled.
        self._draining: list[Feed] = []
        self._held: dict[Identity, Lease] = {}
        #: The held messages that no consumer has been given yet.
        self._fetched: deque[Lease] = deque()
        self._unsent_acks: deque[Lease] = deque()
        self._acked: OrderedDict[Identity, Lease | Ending | None] = OrderedDict()
        #: Keeps `_begin_lease` from handling a redelivery while another thread records the outcome of
        #: `start`.
        self._lock = new_lock()

    @property
    def is_consuming(self) -> bool:
        """Whether any consumer is active."""
        return bool(self._feeds)

    def set_prefetch(self, count: int) -> None:
        """Change the limit of held messages. 0 is no limit."""
        self._prefetch = min(count, _UNLIMITED) or _UNLIMITED
        self._review(self._feeds)
        self._wake()

    def has_feed(self, topic: str, tag: str) -> bool:
        """Tell whether a consumer is subscribed to a topic."""
        return any((feed.topic, feed.tag) == (topic, tag) for feed in self._feeds)

    def subscribe(
        self, topic: str, tag: str, rank: tuple[int, int], control: StartControl | None
    ) -> None:
        """Consume a topic. The feeds of the lowest rank are served first, and equal ones in turn."""
        # An urgent feed needs its next messages in the buffer already, or less urgent ones would
        # get ahead. A less urgent feed may be added at any time, so all feeds get double slots
        # except those already behind another.
        is_behind = any(feed.rank < rank for feed in self._feeds)
        slots = min(self._prefetch * (1 if is_behind else 2), most_credits(self._prefetch))
        feed = Feed(
            self._db,
            topic,
            tag,
            rank,
            prefetch=self._prefetch,
            feeds=1 + sum(feed.rank[0] == rank[0] for feed in self._feeds),
            wake=self._wake,
            slots=None if control is None else min(slots, control.most_slots or slots),
            control=control,
        )
        self._feeds.append(feed)
        self._review(self._feeds)
        self._wake()

    def cancel(self, tag: str) -> None:
        """Stop a consumer. The messages that it was given can still be acked."""
        cancelled = [feed for feed in self._feeds if feed.tag == tag]
        self._feeds = [feed for feed in self._feeds if feed.tag != tag]
        for feed in cancelled:
            feed.events.close()
        for lease in [one for one in self._fetched if one.feed.tag == tag]:
            self._fetched.remove(lease)
            self.requeue(lease)
        self._draining += cancelled
        self.flush()

    def next(self) -> Lease | None:
        """Return the next message for a consumer, if one has arrived and the limit allows it."""
        self.flush()
        while not self._fetched and (room := self._prefetch - len(self._held)) > 0:
            feed = min((one for one in self._feeds if one.ready), key=_rank, default=None)
            if feed is None:
                break
            self._feeds = [*(one for one in self._feeds if one is not feed), feed]
            events = feed.poll(min(room, _FETCH_MAX))
            for event in events:
                if (lease := self._begin_lease(feed, event)) is not None:
                    self._fetched.append(lease)
                    if feed.control is not None and feed.control.blocks:
                        lease.allow_move()
            if events:
                self._note_taken(feed, len(events))
            self.flush()
        return self._fetched.popleft() if self._fetched else None

    def get(self, topic: str, timeout_s: float) -> Lease | None:
        """Take one message from a topic without a consumer."""
        feed = Feed(self._db, topic, "", (0, 0), prefetch=1, feeds=1, wake=self._wake)
        self._draining.append(feed)
        try:
            event = feed.events.receive(timeout_s)
            return None if event is None else self._begin_lease(feed, event)
        finally:
            feed.events.close()
            self.flush()

    def hand_over(self, lease: Lease, task: object) -> bool:
        """Return whether a message may be given to its consumer.

        A task that may not be checked later must stay in this worker, so it starts at its receipt.
        But further crashes would then count against a redelivered one that only waits, as for its
        batch. That one is therefore pinned, and starts when it reaches the pool.
        """
        control = lease.feed.control
        lease.task = task if isinstance(task, str) else None
        if control is None or lease.task in control.checked:
            return True
        lease.is_pinned = lease.event.attempt > 1 and lease.event.pin()
        return lease.is_pinned or self.start(lease, ack=False)

    def start_pinned(self, task: str | None) -> None:
        """Start the pinned messages of a task, or all of them."""
        for lease in list(self._held.values()):
            if lease.is_pinned and not lease.started and task in {None, lease.task}:
                self.start(lease, ack=False)

    def start(self, lease: Lease, *, ack: bool) -> bool:
        """Return whether a reserved message may start; see `Delivery.start`. Safe in any thread."""
        lease.started = True
        event = lease.event
        try:
            may_start = event.start(ack=ack, will_report=True)
        except ChronosError as error:
            log.warning("message %r is not started, and may return: %r", event.message_id, error)
            may_start = False
        with self._lock:
            if may_start and ack:
                lease.is_acked = True
                self._remember(lease)
            if ack or not may_start:
                self._drop(lease)
        if lease.event is not event and lease.identity not in self._held:
            # The message was delivered again meanwhile. Give the new delivery the same outcome.
            (lease.send_ack if may_start else lease.event.release)()
        return may_start

    def ack(self, lease: Lease) -> None:
        """Acknowledge a message at the next `flush`. Only a worker's ack does not mean success."""
        if not lease.feed.reserves:
            lease.ending = lease.ending or SUCCEEDED
        self._remember(lease)
        self._unsent_acks.append(lease)
        self._drop(lease)

    def requeue(self, lease: Lease) -> None:
        """Return a message to its queue. This never makes it a dead letter."""
        self._drop(lease)
        lease.event.release(lease.ending.repeats_as if lease.ending else "interrupted")

    def reject(self, lease: Lease, reason: str) -> None:
        """Move a message to the dead-letter topic."""
        try:
            lease.event.dead_letter(reason, error=lease.ending.error if lease.ending else None)
        except ChronosError as error:
            name = lease.event.message_id
            log.warning("message %r was not rejected, and may return: %r", name, error)
        finally:
            self._drop(lease)

    def flush(self) -> None:
        """Hand the acks to the client, and close the feeds that have no further use."""
        successes = []
        for lease in [self._unsent_acks.popleft() for _ in range(len(self._unsent_acks))]:
            if lease.ending is SUCCEEDED:
                successes.append(lease.event)
                lease.keep_as(SUCCEEDED)
            else:
                lease.send_ack()
        if successes:
            (self._feeds or self._draining)[0].events.ack_nowait(successes)
        if self._draining:
            used = {lease.feed for lease in list(self._held.values())}
            for feed in [one for one in self._draining if one not in used]:
                with suppress(ValueError):  # Another greenlet has closed it.
                    self._draining.remove(feed)
                    feed.close()

    def close(self) -> None:
        """Send the acks, and return all other messages to their queues."""
        while CANCELLED:
            if (lease := CANCELLED.pop()).ending is not None:
                lease.end(lease.ending)
        self._draining += self._feeds
        self._feeds = []
        for feed in self._draining:
            feed.events.close()
        self._held.clear()
        self._fetched.clear()
        self.flush()

    def _note_taken(self, feed: Feed, count: int) -> None:
        """Review a feed's credits if it is using them up, and all feeds' once in each period."""
        before, self._period = self._period, period_at(now_s())
        if self._period != before:
            for one in self._feeds:
                one.allowance.begin_period(is_next=self._period == before + 1)
        if feed.allowance.take(count) or self._period != before:
            self._review([feed] if self._period == before else self._feeds)

    def _review(self, feeds: list[Feed]) -> None:
        """Give feeds their part of the buffer; see `budget`."""
        held = Counter(lease.feed for lease in list(self._held.values()))
        bands = Counter(feed.rank[0] for feed in self._feeds)
        for feed in feeds:
            if feed.allowance.review(held[feed], self._prefetch, max(1, bands[feed.rank[0]])):
                feed.events.set_credits(feed.allowance.credits)

    def _begin_lease(self, feed: Feed, event: SyncDelivery) -> Lease | None:
        """Start holding a delivered event, and return its lease.

        Return None for a redelivery. If the event was acked already, it is acked again in the same
        way. If it is still held, its lease switches to the new delivery.
        """
        identity = feed.topic, event.partition, event.generation, event.position, event.schedule_ts
        event.keep_alive()
        with self._lock:
            if identity in self._acked:
                self._ack_again(identity, feed, event)
                return None
            if (lease := self._held.get(identity)) is None:
                self._held[identity] = lease = Lease(
                    identity, feed, event, not feed.reserves, self._acked
                )
                return lease
            # A lost connection or a failover ended the lease. The task goes on under the new one.
            lost = lease.event
            lease.feed = feed
            lease.event = event
        if lease.started or (lease.is_pinned and not event.pin()):
            event.start()
        elif lease.is_movable:
            event.allow_move()
        lost.release()
        return None

    def _ack_again(self, identity: Identity, feed: Feed, event: SyncDelivery) -> None:
        """Ack a further delivery of a message. A plain ack would turn any task into a success."""
        if isinstance(known := self._acked.get(identity), Lease):
            known.event = event
            known.is_reported = False
        else:
            known = Lease(identity, feed, event, True, self._acked, ending=known)
        self._unsent_acks.append(known)

    def _remember(self, lease: Lease) -> None:
        self._acked[lease.identity] = lease
        if len(self._acked) > _ACKS_KEPT:
            self._acked.popitem(last=False)

    def _drop(self, lease: Lease) -> None:
        self._held.pop(lease.identity, None)
        self._wake()


def _rank(feed: Feed) -> tuple[int, int]:
    return feed.rank
