"""The bounded buffer of events received from nodes and not yet taken by the application."""

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import InitVar, dataclass, field

import anyio

from chronosdb.client.consuming.activity import ActivityTracker
from chronosdb.client.consuming.attachment import Attachment, Source
from chronosdb.client.consuming.chunk import OPEN, Choice, Chunk, Slice
from chronosdb.client.consuming.credits import Credits, NodeCredits
from chronosdb.client.consuming.isolation import IsolationLock, Offers
from chronosdb.client.consuming.leases import Leases
from chronosdb.client.consuming.losses import Losses
from chronosdb.client.consuming.refusals import Refusals
from chronosdb.client.consuming.runs import Run, runs_of
from chronosdb.client.consuming.starts import Starts
from chronosdb.client.runtime.errors import to_error, to_failed
from chronosdb.client.runtime.log import log
from chronosdb.client.runtime.seams import system_uncounted_s
from chronosdb.client.runtime.signal import Signal
from chronosdb.client.runtime.thread_safe_flag import ThreadSafeFlag
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError
from chronosdb.wire.messages.consuming import RUNS_ALONE


@dataclass(slots=True, weakref_slot=True, eq=False, repr=False)
class Inbox:
    """A subscription's buffer of deliveries from all nodes, with their credits and leases.

    Chunks enter through `receive`, and the application removes events with `take`. An event keeps
    its credit until it is settled or loses its lease. The inbox also enforces the rules for
    starting an event: it may need an announcement to the node first, or have to run alone.
    """

    capacity: InitVar[int]
    max_runtime_s: InitVar[float | None] = None
    _isolation: IsolationLock = field(default_factory=IsolationLock)
    #: How many events the application works on at once; 0 if it does not say.
    _slots: int = 0
    uncounted_s: Callable[[], float] = system_uncounted_s
    #: Fires when an announcement of starts is prepared. `Membership._watch_starts` then watches
    #: it.
    announcing: Signal = field(default_factory=Signal)
    #: Tells whether an application that waits for an event could also start it.
    has_free_slot: Callable[[], bool] = lambda: True
    credits: Credits = field(init=False)
    leases: Leases = field(init=False)
    activity: ActivityTracker = field(default_factory=ActivityTracker)
    #: The buffer. Invariant: each chunk has an event that is not handed out yet, and such
    #: events total `credits.buffered`.
    _chunks: deque[Chunk] = field(default_factory=deque)
    #: Set when the application wants no more events. It can still settle those that it has.
    closing: ThreadSafeFlag = field(default_factory=ThreadSafeFlag)
    #: Set when deliveries end. `_failure` is the cause, or None if the application left.
    ended: bool = False
    _failure: ChronosError | None = None
    #: Fires when deliveries arrive, become available or end.
    _changed: Signal = field(default_factory=Signal)
    #: The ack timeout of the latest deliveries.
    _lease_s: float = 0.0
    #: Fires when the topic's ack timeout was shortened: leases need renewing sooner.
    _shortened: Signal = field(default_factory=Signal)
    #: The number of application tasks that wait for an event, plus 1 if `_watcher` is set.
    waiting: int = 0
    _watcher: Callable[[], object] | None = None
    #: Whether the application found no event when it last asked. It may poll instead of waiting.
    _unserved: bool = False
    #: Set when the nodes may need to be told that the application is idle.
    maybe_idle: anyio.Event = field(default_factory=anyio.Event)
    #: The event that is running alone. Invariant: if set, this inbox holds `_isolation`.
    _isolated: Slice | None = None
    _isolated_changed: Signal = field(default_factory=Signal)
    #: When other events may start beside it.
    _alone_until_s: float = math.inf
    #: The chunks with movable events that have moved, which the application may not know yet.
    _moved: set[Chunk] = field(default_factory=set)
    refusals: Refusals = field(default_factory=Refusals)
    losses: Losses = field(default_factory=Losses)
    #: Fires when the stop of some events has been requested.
    stop_requested: Signal = field(default_factory=Signal)
    #: Called when credits became free without an action of the application, to grant them
    #: again.
    on_freed: Callable[[], None] = lambda: None
    #: While a worker sets windows: fires when they may be out of date.
    outdated: Signal | None = None
    #: Called when the nodes change, or one says whether the group has other members.
    on_sharing: Callable[[], None] = lambda: None
    #: Whether the windows are all closed and the buffer is empty, and whether no node has events either.
    is_shut: bool = False
    is_dormant: bool = False
    #: Whether an event that must run alone may be handed back. Later ones then overtake it.
    may_put_off: bool = False
    _offers: Offers = field(default_factory=Offers)

    def __post_init__(self, capacity: int, max_runtime_s: float | None) -> None:
        self.credits = Credits(capacity)
        self.leases = Leases(max_runtime_s)

    @property
    def closed(self) -> bool:
        """Whether no more events will be handed out."""
        return self.ended or self.closing.is_set

    @property
    def is_idle(self) -> bool:
        """Whether the application could start an event now, and none is buffered."""
        wants_event = self.waiting > 0 or self._unserved
        if not wants_event or self._chunks or self._isolated is not None:
            return False
        self._moved = set(filter(Chunk.waits_for_slot, self._moved))
        is_behind = self._moved or any(map(Chunk.waits_for_slot, self.leases))
        return not is_behind and self.has_free_slot()

    def has_new_timer(self, within_ms: int) -> bool:
        """Tell whether the next event has waited for its due time, and was sent soon after that."""
        if not self._chunks:
            return False
        chunk = self._chunks[0]
        since_ms = max(chunk.published[chunk.handed], chunk.sent_ms - within_ms)
        return chunk.batch.due[chunk.handed] > since_ms

    def outdate_windows(self) -> None:
        """Have the worker look at its windows again, if it sets any."""
        self.is_shut = self.is_dormant = False
        if self.outdated is not None:
            self.outdated.fire()

    def drop(self, account: NodeCredits) -> None:
        """Discard the events buffered from one node. They will be redelivered."""
        for chunk in [chunk for chunk in self._chunks if chunk.account is account]:
            self._truncate(chunk, chunk.handed)
        self.credits.detach(account)
        self.on_sharing()
        self.outdate_windows()
        self.leases.orphans.update(chunk for chunk in self.leases if chunk.account is account)

    def drop_from(self, starts: Starts, first: int) -> None:
        """Discard the unstarted events that a node has taken back.

        `starts` numbers that node's events, and those from number `first` on are affected.
        """
        for chunk in self.leases:
            if chunk.starts is not starts or (cut := max(0, first - chunk.number)) >= chunk.end:
                continue
            if chunk.handed < chunk.end:
                self._truncate(chunk, max(cut, chunk.handed))
            unstarted = [
                index
                for index in range(cut, chunk.handed)
                if index in chunk.reserved or chunk.number + index >= starts.started
            ]
            self._free(chunk, sum(chunk.lose(index, index + 1) for index in unstarted))

    def prepare_starts(self, limit: int) -> bool:
        """Prepare the start of the next buffered events, and return whether `take` must wait.

        It must if they have not been announced to their node, or if that node has not been heard
        from recently; see `Starts`.
        """
        if not self._chunks or (starts := (chunk := self._chunks[0]).starts) is None:
            return False
        number = chunk.number + chunk.handed
        if number < starts.allowed_until(starts.now_s()):
            return False
        starts.prepare(number, max(limit, self._slots - self.credits.held))
        self.announcing.fire()
        return True

    def defer(self, starts: Starts) -> None:
        """Move the events of a node that does not answer to the back of the buffer."""
        self._chunks = deque(sorted(self._chunks, key=lambda chunk: chunk.starts is starts))
        self.notify()
        self.outdate_windows()

    async def changed(self) -> None:
        """Wait for any change to the buffer. Unlike `wait`, this does not count as being idle."""
        await self._changed.wait()

    def move(self, chunk: Chunk, attachment: Attachment) -> dict[int, float]:
        """Move the leases of a chunk's started events to `attachment`, and give up its others.

        Return the seconds that are left of each moved lease, by the index of its event.
        """
        chunk.has_moved = chunk.is_recalled = True
        if chunk.handed < chunk.end:
            self._release_from(chunk, chunk.handed)
        self._give_up(chunk, chunk.reserved | chunk.claiming)
        chunk.attachment = attachment
        self.leases.orphans.add(chunk)
        kept = dict(self.leases.remaining(chunk, attachment.connection.received_s))
        lost = [index for index in chunk.held() if index not in kept]
        self.losses.add("lease_lost", chunk, lost)
        self._free(chunk, sum(chunk.lose(index, index + 1) for index in lost))
        return kept

    def release(
        self,
        chunk: Chunk,
        indices: Iterable[int],
        cause: m.ReleaseCause,
        reported_as: str | None = None,
    ) -> None:
        """Return events that the application took to the group, unless they are no longer open."""
        unsettled = [index for index in indices if chunk.marks[index] == OPEN]
        if cause != "unstarted":
            self.losses.add(reported_as or cause, chunk, unsettled)
        chunk.release(unsettled, cause, reported_as)
        self.settle([Slice(chunk, *run) for run in runs_of(unsettled)])

    def release_buffer(self, keep: int = 0) -> None:
        """Return the buffered events to the group, except the first `keep`."""
        for chunk in list(self._chunks):
            kept = min(keep, chunk.end - chunk.handed)
            keep -= kept
            self._release_from(chunk, chunk.handed + kept)
        self.notify()
        self.on_freed()

    def share(self, partition: int, *, keep_half: bool) -> None:
        """Return a partition's buffered and movable events to the group: all, or the newer half."""
        chunks = [chunk for chunk in self._chunks if chunk.partition == partition]
        movable = {
            chunk: [index for index in chunk.unstarted() if index in chunk.movable]
            for chunk in self.leases
            if chunk.partition == partition and chunk.movable
        }
        count = sum(map(len, movable.values())) + sum(chunk.end - chunk.handed for chunk in chunks)
        keep = count // 2 if keep_half else 0
        for chunk, indices in movable.items():
            if indices[keep:]:
                chunk.is_recalled = True
                self._give_up(chunk, chunk.reserved.intersection(indices[keep:]))
            keep = max(0, keep - len(indices))
        for chunk in chunks:
            kept = min(keep, chunk.end - chunk.handed)
            keep -= kept
            self._release_from(chunk, chunk.handed + kept)
            chunk.give_up_permits(chunk.handed, chunk.end)

    def recall(self, partition: int) -> None:
        """Return all of a partition's unstarted events to the group, even the reserved ones."""
        self.share(partition, keep_half=False)
        for chunk in self.leases:
            if chunk.partition == partition and chunk.reserved:
                chunk.is_recalled = True
                self._give_up(chunk, chunk.reserved)

    def unstarted(self, account: NodeCredits, partition: int) -> list[Run]:
        """Return the positions of the buffered and reserved events of one node and partition."""
        return runs_of(
            [
                chunk.positions[index]
                for chunk in self.leases
                if chunk.partition == partition and chunk.account is account
                for index in (*chunk.unstarted(), *range(chunk.handed, chunk.end))
            ]
        )

    def running(self, partition: int, now_s: float, limit: int) -> list[tuple[int, int]]:
        """Return the positions of a partition's oldest started events, each with its time in ms."""
        own = (chunk for chunk in self.leases if chunk.partition == partition)
        oldest = heapq.nsmallest(limit, (one for chunk in own for one in chunk.running_since()))
        return [(position, max(0, round(1000 * (now_s - at_s)))) for at_s, position in oldest]

    def stop(self, source: Source, runs: Iterable[Run]) -> None:
        """Tell the handlers of some events to stop. The node has taken back those that waited."""
        wanted = {position for run in runs for position in range(*run)}
        for chunk in self.leases:
            if chunk.source == source:
                chunk.stopping |= {i for i in range(chunk.end) if chunk.positions[i] in wanted}
        self.stop_requested.fire()

    def release_moved(self, is_current: Callable[[Chunk], bool]) -> None:
        """Release the buffered chunks for which `is_current` is false.

        These came from a former leader, and the new leader may withdraw their events.
        """
        for chunk in [chunk for chunk in self._chunks if not is_current(chunk)]:
            self._release_from(chunk, chunk.handed)

    def end(self, failure: ChronosError | None) -> None:
        """End the subscription's event queue and drop the buffered events. Idempotent."""
        if self.ended:
            return
        self.ended = True
        self._failure = failure
        self._end_isolation()
        for chunk in list(self._chunks):
            self.drop(chunk.account)
        self.notify()

    def receive(self, chunk: Chunk) -> None:
        """Add a batch of events received from a node to the buffer.

        Raises:
            ProtocolError: the node sent more events than flow control allowed.
        """
        self.credits.receive(chunk.account, chunk.end - chunk.handed)
        self._chunks.append(chunk)
        if chunk.lease_s < self._lease_s:
            self._shortened.fire()
        self._lease_s = chunk.lease_s
        self.leases.begin(chunk, chunk.attachment.connection.received_s)
        if self.closing.is_set:
            self._release_from(chunk, chunk.handed)
        self.notify()

    async def wait(self) -> None:
        """Wait until `take` may have events to return, or the subscription is closed."""
        # Every lease has expired, and the periodic checks have paused. Wake them, to free the
        # credits.
        if self.leases.stale:
            self.leases.stale = False
            self.notify()
        self.maybe_idle.set()
        self.waiting += 1
        try:
            await self._changed.wait()
        finally:
            self.waiting -= 1

    def watch(self, callback: Callable[[], object], *, ready: bool) -> None:
        """Call `callback` once, when `wait` would return, or at once if `ready` is true.

        This replaces any earlier callback.
        """
        if self._watcher is None:
            self.waiting += 1
        self._watcher = callback
        self._unserved = False
        self.maybe_idle.set()
        if ready or self.leases.stale:
            self.leases.stale = False
            self.notify()

    def take(self, limit: int, now_s: float, *, reserves: bool = False) -> list[Slice]:
        """Remove and return up to `limit` buffered deliveries that may be started now.

        It stops at an event that has not been announced, or that must wait to run alone. Events
        past their lease or their expiry time are skipped. With `reserves`, no announcement is
        needed yet, because `Delivery.start` makes it later.
        """
        self.activity.record()
        taken: list[Slice] = []
        while limit and self._chunks and self._isolated is None:
            chunk = self._chunks[0]
            start = chunk.handed
            stop = start + 1 if limit == 1 else min(start + limit, chunk.end)
            starts = None if reserves else chunk.starts
            stop = self._may_start_until(chunk, start, stop, starts, now_s)
            if stop <= start:
                if self._drop_expired(chunk, now_s):
                    continue
                break
            chunk.check_for_suspend()
            if chunk.needs and (stop := self._isolate(chunk, start, stop)) == start:
                if self._put_off(chunk, now_s):
                    continue
                break
            if starts is not None:
                starts.started = chunk.number + stop
                chunk.attachment.started_s = now_s
            self._hand_out(chunk, stop, now_s)
            taken.append(Slice(chunk, start, stop))
            limit -= stop - start
        self._unserved = not taken
        return taken

    def choose(self, previous: Choice | None, now_s: float) -> Choice | None:
        """Return the buffered event after `previous`, if `take` would give it out without a claim.

        This changes nothing, so that another thread can call it; see `sync.selector`.
        """
        place, index = (previous.place, previous.index + 1) if previous else (0, 0)
        if previous and index == previous.chunk.end:
            place += 1
            index = 0
        try:
            chunk = self._chunks[place]
            index = index or chunk.handed
            if self._may_start_until(chunk, index, index + 1, chunk.starts, now_s) <= index:
                return None
        except LookupError:  # The buffer ends here, or the event loop is changing it.
            return None
        if self.closed or chunk.needs or self._isolated is not None or chunk.was_suspended():
            return None
        return Choice(place, chunk, index, now_s)

    def _may_start_until(
        self, chunk: Chunk, start: int, stop: int, starts: Starts | None, now_s: float
    ) -> int:
        """Lower `stop` to the first event that has expired, or that `starts` has not announced.

        If the event at `start` may not start, the result is `start` or less. Thread-safe.
        """
        if self.leases.buffer_expired(chunk, now_s):
            return start
        if chunk.batch.expiry_len:
            stop = next((i for i in range(start, stop) if chunk.has_expired(i, now_s)), stop)
        return stop if starts is None else min(stop, starts.allowed_until(now_s) - chunk.number)

    def _drop_expired(self, chunk: Chunk, now_s: float) -> bool:
        """Remove a chunk's next events if they or their leases have expired, and tell if so."""
        # The leases ran out without renewal, as when the event loop was blocked.
        if self.leases.buffer_expired(chunk, now_s):
            self._truncate(chunk, chunk.handed)
        elif chunk.has_expired(chunk.handed, now_s):
            self._skip_expired(chunk, now_s)
        else:
            return False
        return True

    def take_chosen(self, choice: Choice) -> None:
        """Remove the first buffered event, which another thread has started."""
        chunk = choice.chunk
        assert chunk is self._chunks[0]
        assert choice.index == chunk.handed
        self.activity.record()
        self._unserved = False
        if chunk.starts is not None:
            chunk.starts.started = chunk.number + choice.index + 1
            chunk.attachment.started_s = choice.now_s
        self._hand_out(chunk, choice.index + 1, choice.now_s)

    def settle(self, slices: Sequence[Slice]) -> None:
        """Mark events as acked or nacked, freeing their flow-control credits. Idempotent."""
        self.activity.record()
        for part in slices:
            self._free(part.chunk, part.settle())
            if part.chunk.movable:
                self.maybe_idle.set()

    def note_claimed(self, slices: Sequence[Slice], now_s: float) -> None:
        """Record that events start. If one must run alone, the time for that counts from now."""
        if (part := self._isolated) is not None and part in slices and part.chunk.alone_s:
            self._alone_until_s = now_s + part.chunk.alone_s
            self._isolated_changed.fire()

    async def end_isolations(self) -> None:
        """Resume handing out events whenever an event has run alone for long enough."""
        while True:
            while self._isolated is None or self.credits.held:
                if anyio.current_time() >= self._alone_until_s:
                    self._end_isolation()
                    self.maybe_idle.set()
                    self.notify()
                with anyio.CancelScope(deadline=self._alone_until_s):
                    await self._isolated_changed.wait()
            # The ack must reach the node before another event can crash this process.
            with suppress(ChronosError):
                await self._isolated.chunk.attachment.connection.send_request(m.Ping).wait(m.Pong)
            self._end_isolation()
            self.notify()

    def extend(self, chunk: Chunk, until_s: float) -> None:
        """Record that the application extended an event's ack deadline to the time `until_s`."""
        self.activity.expect(until_s)
        self.leases.extend(chunk, until_s)

    async def wait_for_lease_check(self) -> None:
        """Sleep until the next periodic check of the ack deadlines of received events."""
        while (check_interval_s := self.leases.check_interval_s) is None:
            await self._changed.wait()
        with anyio.move_on_after(check_interval_s):
            await self._shortened.wait()

    def expire(self, now_s: float) -> None:
        """Drop buffered events whose ack deadline has passed. The node will redeliver them.

        Events that the application is processing can time out too. Their flow-control credits are
        freed only when the application waits for a new event, so a hung application gets no more.
        """
        if self.waiting:
            self.activity.record()
        if self._chunks:  # With an empty buffer, the application may just be waiting.
            self.activity.update(now_s, self._chunks[0].lease_s)
        for chunk in [one for one in self._chunks if self.leases.buffer_expired(one, now_s)]:
            self._truncate(chunk, chunk.handed)
        for chunk in self.leases.expired(now_s):
            self.losses.add("lease_lost", chunk, chunk.held())
            if self.waiting or self._isolated is not None:
                self._free(chunk, chunk.lose(0, chunk.handed))

    def check(self) -> None:
        """Raise the error that ended the subscription, if any."""
        if self._failure is not None:
            # A new exception each time: several tasks may raise it.
            raise to_error(to_failed(self._failure))

    def _hand_out(self, chunk: Chunk, stop: int, now_s: float) -> None:
        """Take the events of the first buffered batch out of the buffer, up to index `stop`."""
        self.credits.hand_out(chunk.account, stop - chunk.handed)
        self.leases.hand_out(chunk, now_s)
        chunk.started_s[chunk.handed] = now_s
        chunk.handed = stop
        if stop == chunk.end:
            self._chunks.popleft()
            chunk.attachment.free(chunk.nbytes)

    def _skip_expired(self, chunk: Chunk, now_s: float) -> None:
        """Return the expired events at the front of the buffer to the node, which drops them."""
        buffered = range(chunk.handed, chunk.end)
        stop = next((i for i in buffered if not chunk.has_expired(i, now_s)), chunk.end)
        self._hand_out(chunk, stop, now_s)
        self.release(chunk, range(buffered.start, stop), "unstarted")
        chunk.attachment.clock.doubt()

    def _isolate(self, chunk: Chunk, start: int, stop: int) -> int:
        """Shorten the range [start, stop) so that an event that must run alone does so.

        Return the new stop. The range ends before such an event. If the event comes first, the
        range is that event alone, or is empty while another event is held or the isolation lock is
        taken.
        """
        index = chunk.needs.find(RUNS_ALONE, start, stop)
        if index != start:
            return stop if index < 0 else index
        if self.credits.held or not self._isolation.try_acquire(self.notify):
            return start
        self._isolated = Slice(chunk, start, start + 1)
        return start + 1

    def _put_off(self, chunk: Chunk, now_s: float) -> bool:
        """Hand back the next event, which must run alone, if it is too early to make room for it."""
        if not self.may_put_off or chunk.attachment.window is None:
            return False
        index = chunk.handed
        offered_s = self._offers.first_s(chunk.source, chunk.positions[index], now_s)
        if all(at_s > offered_s for held in self.leases for at_s, _ in held.running_since()):
            return False
        self._hand_out(chunk, index + 1, now_s)
        self.release(chunk, (index,), "unstarted")
        return True

    def _end_isolation(self) -> None:
        if self._isolated is not None:
            self._isolated = None
            self._alone_until_s = math.inf
            self._isolation.release()

    def _give_up(self, chunk: Chunk, indices: set[int]) -> None:
        """Release events that have left the buffer and not started, so that they never start."""
        unstarted = [i for i in sorted(indices - chunk.pinned) if chunk.marks[i] == OPEN]
        chunk.release(unstarted, "unstarted")
        if chunk.movable:
            self._moved = set(filter(Chunk.waits_for_slot, (*self._moved, chunk)))
        self._free(chunk, sum(chunk.lose(index, index + 1) for index in unstarted))

    def _release_from(self, chunk: Chunk, start: int) -> None:
        """Return a chunk's buffered events from index `start` on to the group."""
        chunk.release(range(start, chunk.end), "unstarted")
        self._truncate(chunk, start)

    def _truncate(self, chunk: Chunk, end: int) -> None:
        """Remove a batch's events from index `end` on from the buffer, and free their credits."""
        count = chunk.lose(end, chunk.end)
        chunk.end = end
        if chunk.handed == end:
            self._chunks.remove(chunk)
            chunk.attachment.free(chunk.nbytes)
        self.credits.hand_out(chunk.account, count)
        self._free(chunk, count)
        self.notify()  # An event that waited to run alone may have blocked the buffer.

    def _free(self, chunk: Chunk, count: int) -> None:
        """Free the credits of `count` events that have left the buffer and are no longer open."""
        self.credits.settle(chunk.account, count)
        self.leases.check(chunk)
        if self.outdated is not None:
            self.outdated.fire()
        if not self.credits.held:
            if self._isolated is not None:
                self._isolated_changed.fire()
            elif self.waiting and self._chunks:  # An event waits to run alone.
                self.notify()

    def notify(self) -> None:
        """Wake all tasks that wait on this inbox, and call the `watch` callback if there is one."""
        self._changed.fire()
        if self._watcher is not None:
            watcher, self._watcher = self._watcher, None
            self.waiting -= 1
            try:
                watcher()
            except Exception:  # noqa: BLE001 - must not end the client
                log.exception("the on_ready callback of a subscription failed")
