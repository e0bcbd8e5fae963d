"""Sends the replication requests of all locally led partitions to one peer.

A *follower* here is the `FollowerProgress` of one partition's replica on that peer. Each turn puts
the followers that have something to send into one request. A follower has at most one request in
flight, and idle ones cost nothing.

A send has one of three urgencies. `wake` sends in this turn or the next. `trail` briefly collects
records for a *spare* follower, which the quorum does not need. `linger` waits longest, because the
follower lacks no records, only the new high watermark or log start.
"""

import logging
from collections.abc import Callable, Sequence, Sized
from functools import partial
from heapq import heappop, heappush
from itertools import count
from operator import attrgetter
from typing import Final

import trio
from msgspec import Struct

from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import RpcEndpoint
from chronosdb.node.replication.follower_progress import FollowerProgress
from chronosdb.node.replication.messages import (
    ITEMS_MAX,
    AppendItem,
    AppendRequest,
    AppendResponse,
    BadMessage,
    BeginRequest,
    BeginResponse,
    decode,
    encode,
)
from chronosdb.node.replication.options import ReplicationOptions
from chronosdb.node.runtime.environment import Threads
from chronosdb.node.runtime.scheduling.agenda import Agenda
from chronosdb.wal import CorruptRecord, LogClosed, OutOfFiles, OutOfRange

logger = logging.getLogger(__name__)


#: Concurrent requests per peer.
_CALLS_MAX: Final = 4
#: Base timeout of a request, after which its sessions are restarted.
_CALL_S: Final = 10.0
#: The timeout grows to allow for a link this slow, shared by all concurrent requests.
_SLOW_BYTES_PER_S: Final = 32 * 1024
#: High watermark updates wait about this long for records to be sent with.
_LINGER_MS: Final = 250
#: Records that no commit waits for are collected for this long, unless they reach this size.
_TRAIL_MS: Final = 50
_TRAIL_BYTES: Final = 32 * 1024
#: With more than two peers, such records wait for up to this many periods of `_TRAIL_MS`, so that a
#: node's requests do not multiply with its peers. After the first period they join any other
#: request to the peer. They wait no further if they could complete a commit.
_TRAIL_PERIODS_MAX: Final = 4
#: The weight of one request in the average response time.
_WEIGHT: Final = 1 / 16
#: The interval between checks of a send buffer that other traffic has filled.
_BLOCKED_MS: Final = 10
_must_read_ahead: Final = attrgetter("must_read_ahead")
_UNREADABLE: Final = (CorruptRecord, LogClosed, OutOfFiles, OutOfRange)


class Sender:
    """Replicates to the followers on one peer."""

    def __init__(
        self,
        threads: Threads,
        agenda: Agenda,
        nursery: trio.Nursery,
        node: str,
        *,
        calls: RpcEndpoint,
        peers: Peers,
        options: ReplicationOptions,
        senders: Sized,
    ) -> None:
        self._threads = threads
        self._agenda = agenda
        self._now_s = trio.lowlevel.current_clock().current_time
        #: Runs the reads for followers that are far behind.
        self._nursery = nursery
        self._node = node
        self._calls = calls
        self._peers = peers
        self._options = options
        #: All followers on this peer, as an ordered set.
        self._followers: dict[FollowerProgress, None] = {}
        #: Followers with something to send, in the order in which they were woken.
        self._ready: dict[FollowerProgress, None] = {}
        #: Followers that lack only the latest high watermark or log start.
        self._lingering: dict[FollowerProgress, None] = {}
        #: Followers that lack records which no commit waits for.
        self._trailing: dict[FollowerProgress, None] = {}
        self._trail_periods = 0
        #: This node's senders, one for each peer.
        self._senders = senders
        #: The moving average of the peer's response time to appends.
        self.response_s = 0.0
        #: A heap of scheduled checks: (time, tiebreaker, follower).
        self._later: list[tuple[float, int, FollowerProgress]] = []
        self._numbers = count()
        #: The deadlines of the requests in flight, by their numbers.
        self._in_flight: dict[int, float] = {}
        #: Whether `_check_deadlines` is scheduled within `_CALL_S`.
        self._is_check_due = False
        self._reading = 0
        #: Replicas outside the ISR are throttled until this time.
        self._free_s = 0.0

    def add(self, follower: FollowerProgress) -> None:
        """Start replicating to a follower."""
        self._followers[follower] = None
        self.wake(follower)

    def remove(self, follower: FollowerProgress) -> None:
        """Stop replicating to a follower."""
        follower.over = True
        self._followers.pop(follower, None)

    def wake(self, follower: FollowerProgress) -> None:
        """Schedule a send to a follower, unless it is busy or backing off."""
        is_backing_off = follower.must_begin and follower.due_s is not None
        if not (follower.busy or is_backing_off):
            self._ready[follower] = None
            self._agenda.soon(self._send)

    def trail(self, follower: FollowerProgress) -> None:
        """Schedule a send to a spare follower, together with the next few turns' records."""
        if follower.backlog >= _TRAIL_BYTES:
            self.wake(follower)
            return
        if not self._trailing:
            self._agenda.after(_TRAIL_MS, self._end_trail)
        self._trailing[follower] = None

    def linger(self, follower: FollowerProgress) -> None:
        """Schedule a send to a follower after a short delay, to allow batching."""
        if not self._lingering:
            self._agenda.after(_LINGER_MS, self._end_linger)
        self._lingering[follower] = None

    def restart_sessions(self) -> None:
        """End the replication sessions, because the link to the peer has closed or opened."""
        for follower in self._followers:
            if not follower.busy:
                follower.failed()
                follower.due_s = None
                self.wake(follower)

    def _end_trail(self) -> None:
        """At the end of a period, send to the trailing followers or wait for another."""
        self._trail_periods += 1
        is_early = self._trail_periods < min(len(self._senders) // 2, _TRAIL_PERIODS_MAX)
        if is_early and not any(follower.could_end_a_commit for follower in self._trailing):
            self._agenda.after(_TRAIL_MS, self._end_trail)
            return
        self._wake_trailing()

    def _wake_trailing(self) -> None:
        self._agenda.cancel(self._end_trail)
        self._trail_periods = 0
        trailing, self._trailing = self._trailing, {}
        for follower in trailing:
            follower.is_spare = False
            self.wake(follower)

    def _end_linger(self) -> None:
        self._agenda.cancel(self._end_linger)
        lingering, self._lingering = self._lingering, {}
        for follower in lingering:
            self.wake(follower)

    def _schedule(self, follower: FollowerProgress, delay_s: float) -> None:
        """Wake a follower after `delay_s`, unless it is already to be woken sooner."""
        due_s = self._now_s() + delay_s
        if follower.due_s is None or due_s < follower.due_s:
            follower.due_s = due_s
            heappush(self._later, (due_s, next(self._numbers), follower))
            self._agenda.after(delay_s * 1000, self._check_deadlines)

    def _check_deadlines(self) -> None:
        """Wake the followers whose delay is over, and give up on overdue requests."""
        now_s = self._now_s()
        while self._later and self._later[0][0] <= now_s:
            due_s, _, follower = heappop(self._later)
            if follower.due_s == due_s:
                follower.due_s = None
                self.wake(follower)
        for number in [n for n, until_s in self._in_flight.items() if until_s <= now_s]:
            self._calls.abandon(number)
        if times := [*self._in_flight.values(), *(entry[0] for entry in self._later[:1])]:
            self._agenda.after(min(min(times) - now_s, _CALL_S) * 1000, self._check_deadlines)
        self._is_check_due = bool(times)

    def _send(self) -> None:
        """Send requests for the ready followers, as far as the limits allow."""
        if self._trail_periods and self._ready:
            self._wake_trailing()
            self._end_linger()
        while self._ready and len(self._in_flight) + self._reading < _CALLS_MAX:
            if not self._peers.has_capacity(self._node):
                if self._peers.is_up(self._node):  # No event signals when the buffer drains.
                    self._agenda.after(_BLOCKED_MS, self._send)
                return
            if not (followers := self._gather()):
                return
            if followers[0].must_begin:
                request = BeginRequest([follower.begin_item() for follower in followers])
                self._request("begin", request, BeginResponse, partial(self._begun, followers))
            elif any(map(_must_read_ahead, followers)):
                self._reading += 1
                self._nursery.start_soon(self._read_and_append, followers)
            else:
                self._append(followers)

    def _gather(self) -> list[FollowerProgress]:
        """Select the followers to include in the next request, and mark them busy.

        A request either starts replication sessions or carries records, so the selected followers
        all need the same kind of request.
        """
        gathered: list[FollowerProgress] = []
        nbytes = 0
        for follower in list(self._ready):
            if (
                follower.over
                or follower.busy
                or not follower.has_updates
                or (self._free_s and self._must_wait(follower))
            ):
                del self._ready[follower]
                continue
            if gathered and follower.must_begin != gathered[0].must_begin:
                continue
            del self._ready[follower]
            follower.busy = True
            gathered.append(follower)
            nbytes += 0 if follower.must_begin else follower.backlog
            if len(gathered) == ITEMS_MAX or nbytes >= self._options.append_bytes:
                break
        return gathered

    def _begun(self, followers: Sequence[FollowerProgress], begun: BeginResponse | None) -> None:
        """Pass each follower its answer to a `begin` request. None means that it failed."""
        if begun is None or len(begun.answers) != len(followers):
            for follower in followers:
                follower.failed()
        else:
            for follower, response in zip(followers, begun.answers, strict=True):
                if not follower.over:
                    follower.begun(response)
        self._release(followers)

    async def _read_and_append(self, followers: Sequence[FollowerProgress]) -> None:
        """Read in a thread the records of followers that are far behind, then send the request."""
        for follower in followers:
            if follower.must_read_ahead:
                try:
                    await self._threads.run(follower.load, self._options.append_bytes)
                except _UNREADABLE as error:
                    self._unreadable(follower, error)
        self._reading -= 1
        self._append(followers)
        self._agenda.soon(self._send)

    def _append(self, followers: Sequence[FollowerProgress]) -> None:
        """Send one append request with the next records of each follower, up to `append_bytes`.

        A follower that does not fit, or whose records cannot be read, is left for a later request.
        """
        rows: list[tuple[FollowerProgress, AppendItem, int]] = []
        room = self._options.append_bytes
        for follower in followers:
            # Records written since the selection must not make the request too large.
            if room > 0 and not (follower.must_begin or follower.must_read_ahead):
                try:
                    follower.load(room)
                except _UNREADABLE as error:
                    self._unreadable(follower, error)
                else:
                    item = follower.append_item()
                    room -= len(item.raw)
                    rows.append((follower, item, follower.end_lsn))
                    continue
            self._release([follower])
        if rows:
            done = partial(self._appended, rows, self._now_s())
            self._request("append", AppendRequest([row[1] for row in rows]), AppendResponse, done)

    def _appended(
        self,
        rows: Sequence[tuple[FollowerProgress, AppendItem, int]],
        sent_s: float,
        appended: AppendResponse | None,
    ) -> None:
        """Pass each follower its answer to an append request. None means that the request failed.

        Each row has a follower, the item sent to it, and the end of the leader's log at that time.
        """
        followers = [row[0] for row in rows]
        if appended is None or len(appended.answers) != len(rows):
            for follower in followers:
                follower.failed()
        else:
            self.response_s += (self._now_s() - sent_s - self.response_s) * _WEIGHT
            for (follower, item, sent_lsn), response in zip(rows, appended.answers, strict=True):
                if not follower.over:
                    follower.appended(item, response, sent_lsn, sent_s)
            if self._options.catch_up_bytes_per_s:
                self._throttle(followers, sum(len(row[1].raw) for row in rows))
        self._release(followers)

    def _unreadable(self, follower: FollowerProgress, error: Exception) -> None:
        """Restart the session of a follower whose next records could not be read from our log."""
        if isinstance(error, CorruptRecord):
            logger.warning(
                "partition %s: cannot send a corrupt record to peer %s: %s",
                follower.name,
                self._node,
                error,
            )
        follower.failed()

    def _request[T](
        self, method: str, request: Struct, kind: type[T], done: Callable[[T | None], None]
    ) -> None:
        """Send a request, and call `done` with its response, or None on failure or timeout."""

        def answered(body: bytes | None) -> None:
            assert number is not None
            del self._in_flight[number]
            response = None
            try:
                response = None if body is None else decode(body, kind)
            except BadMessage as error:
                logger.warning(
                    "peer %s sent a bad response to the %s request: %s", self._node, method, error
                )
            if self._ready:
                self._agenda.soon(self._send)
            done(response)

        body = encode(request)
        if (number := self._calls.call(self._node, method, body, answered)) is None:
            done(None)
            return
        timeout_s = _CALL_S + _CALLS_MAX * len(body) / _SLOW_BYTES_PER_S
        self._in_flight[number] = self._now_s() + timeout_s
        if not self._is_check_due:
            self._is_check_due = True
            self._agenda.after(_CALL_S * 1000, self._check_deadlines)

    def _release(self, followers: Sequence[FollowerProgress]) -> None:
        """Mark followers idle after a request, and schedule another for those that need one."""
        for follower in followers:
            follower.busy = False
            if follower.over:
                pass
            elif follower.must_begin:
                self._schedule(follower, follower.pause_s())
            elif follower.backlog:
                (self.trail if follower.is_spare else self.wake)(follower)
            elif follower.is_behind:
                self.linger(follower)

    def _throttle(self, followers: Sequence[FollowerProgress], nbytes: int) -> None:
        """Charge the bytes sent to replicas outside the ISR against the catch-up rate limit."""
        if not any(follower.counts for follower in followers):
            rate = self._options.catch_up_bytes_per_s
            self._free_s = max(self._free_s, self._now_s()) + nbytes / rate

    def _must_wait(self, follower: FollowerProgress) -> bool:
        """Return whether a follower is throttled, and if so schedule its next check."""
        wait_s = self._free_s - self._now_s()
        if wait_s <= 0 or follower.must_begin or follower.counts:
            return False
        self._schedule(follower, wait_s)
        return True
