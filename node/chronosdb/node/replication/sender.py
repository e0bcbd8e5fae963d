"""Sends the replication requests of all locally led partitions to one peer.

One task per peer batches pending work into few requests. Each partition has at most one request in
flight, and idle partitions cost nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from heapq import heappop, heappush
from itertools import count
from typing import Final, TypeVar

import trio
from msgspec import Struct

from chronosdb.node.peers.peers import Peers
from chronosdb.node.peers.rpc import RpcEndpoint, RpcFailed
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
from chronosdb.node.runtime.clock import Signal
from chronosdb.node.runtime.environment import Threads
from chronosdb.wal import CorruptRecord

logger = logging.getLogger(__name__)

T = TypeVar("T")

#: Concurrent requests per peer.
_CALLS_MAX: Final = 4
#: Base timeout of a request, after which its sessions are restarted.
_CALL_S: Final = 10.0
#: The timeout grows to allow for a link this slow, shared by all concurrent requests.
_SLOW_BYTES_PER_S: Final = 32 * 1024
#: A high watermark update waits this long for records to be sent with.
_LINGER_S: Final = 0.01


class Sender:
    """Replicates to the followers on one peer."""

    def __init__(
        self,
        threads: Threads,
        node: str,
        calls: RpcEndpoint,
        peers: Peers,
        options: ReplicationOptions,
    ) -> None:
        self._threads = threads
        self._node = node
        self._calls = calls
        self._peers = peers
        self._options = options
        #: An ordered set.
        self._followers: dict[FollowerProgress, None] = {}
        #: Followers with something to send, in the order in which they were woken.
        self._ready: dict[FollowerProgress, None] = {}
        #: A heap of scheduled checks: (time, tiebreaker, follower).
        self._later: list[tuple[float, int, FollowerProgress]] = []
        self._numbers = count()
        self._wake = Signal()
        self._in_flight = 0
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
        if not follower.busy and not _is_backing_off(follower):
            self._ready[follower] = None
            self._wake.set()

    def linger(self, follower: FollowerProgress) -> None:
        """Schedule a send to a follower after a short delay, to allow batching."""
        if not follower.busy and not _is_backing_off(follower) and follower not in self._ready:
            self._schedule(follower, _LINGER_S)

    def peer_is_up(self) -> None:
        """Restart replication sessions when the peer connects, since it may have restarted."""
        for follower in self._followers:
            if not follower.busy:
                follower.failed()
                follower.due_s = None
                self.wake(follower)
        self._wake.set()

    async def run(self) -> None:
        """Send replication requests to the peer, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._wait()
                while self._in_flight < _CALLS_MAX and (followers := self._gather()):
                    self._in_flight += 1
                    exchange = self._begin if followers[0].must_begin else self._append
                    nursery.start_soon(exchange, followers)

    async def _wait(self) -> None:
        """Wait until there may be something to send."""
        now_s = trio.current_time()
        wait_s = self._later[0][0] - now_s if self._later else float("inf")
        if self._ready and not self._in_flight and self._peers.is_up(self._node):
            # Other traffic has filled the send buffer, and no event signals when it drains.
            wait_s = min(wait_s, _LINGER_S)
        with trio.move_on_after(max(0.0, wait_s)):
            await self._wake.wait()
        now_s = trio.current_time()
        while self._later and self._later[0][0] <= now_s:
            due_s, _, follower = heappop(self._later)
            if follower.due_s == due_s:
                follower.due_s = None
                self._ready[follower] = None

    def _schedule(self, follower: FollowerProgress, delay_s: float) -> None:
        due_s = trio.current_time() + delay_s
        if follower.due_s is None or due_s < follower.due_s:
            follower.due_s = due_s
            heappush(self._later, (due_s, next(self._numbers), follower))
            self._wake.set()

    def _gather(self) -> list[FollowerProgress]:
        """Select the followers to include in the next request, and mark them busy.

        A request either starts replication sessions or carries records, so the selected followers
        all need the same kind of request.
        """
        if not self._peers.is_up(self._node) or not self._peers.has_capacity(self._node):
            return []
        gathered: list[FollowerProgress] = []
        nbytes = 0
        for follower in list(self._ready):
            if (
                follower.over
                or follower.busy
                or not follower.has_updates
                or self._must_wait(follower)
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

    async def _begin(self, followers: Sequence[FollowerProgress]) -> None:
        with self._busy(followers):
            request = BeginRequest([follower.begin_item() for follower in followers])
            begun = await self._request("begin", request, BeginResponse)
            if begun is None or len(begun.answers) != len(followers):
                for follower in followers:
                    follower.failed()
                return
            for follower, response in zip(followers, begun.answers, strict=True):
                if not follower.over:
                    follower.begun(response)

    async def _append(self, followers: Sequence[FollowerProgress]) -> None:
        with self._busy(followers):
            rows = []
            room = self._options.append_bytes
            for follower in followers:
                sent = follower.end_lsn, trio.current_time()
                # Records written since the selection must not make the request too large.
                item = await self._item(follower, room) if room > 0 else None
                if item is not None:
                    room -= len(item.raw)
                    rows.append((follower, item, sent))
            nbytes = self._options.append_bytes - room
            request = AppendRequest([item for _, item, _ in rows])
            appended = await self._request("append", request, AppendResponse) if rows else None
            if appended is None or len(appended.answers) != len(rows):
                for follower, _, _ in rows:
                    follower.failed()
                return
            for (follower, item, sent), response in zip(rows, appended.answers, strict=True):
                if not follower.over:
                    follower.appended(item, response, *sent)
            self._throttle(followers, nbytes)

    async def _item(self, follower: FollowerProgress, max_bytes: int) -> AppendItem | None:
        try:
            return await follower.append_item(max_bytes, self._threads)
        except CorruptRecord as error:
            logger.warning(
                "partition %s: cannot send a corrupt record to peer %s: %s",
                follower.name,
                self._node,
                error,
            )
            follower.failed()
            return None

    async def _request(self, method: str, request: Struct, kind: type[T]) -> T | None:
        """Send a request and return its response, or None on failure or timeout."""
        body = encode(request)
        with trio.move_on_after(_CALL_S + _CALLS_MAX * len(body) / _SLOW_BYTES_PER_S):
            try:
                return decode(await self._calls.request(self._node, method, body), kind)
            except RpcFailed:
                return None
            except BadMessage as error:
                logger.warning(
                    "peer %s sent a bad response to the %s request: %s", self._node, method, error
                )
        return None

    @contextmanager
    def _busy(self, followers: Sequence[FollowerProgress]) -> Iterator[None]:
        """Keep `followers` busy while the `with` block sends a request to them.

        On exit, mark them idle, and schedule another send for those that need one.
        """
        try:
            yield
        finally:
            self._in_flight -= 1
            self._wake.set()
            for follower in followers:
                follower.busy = False
                if follower.over:
                    pass
                elif follower.must_begin:
                    self._schedule(follower, follower.pause_s())
                elif follower.backlog:
                    self.wake(follower)
                elif follower.has_updates:
                    self.linger(follower)

    def _throttle(self, followers: Sequence[FollowerProgress], nbytes: int) -> None:
        """Charge the bytes sent to replicas outside the ISR against the catch-up rate limit."""
        rate = self._options.catch_up_bytes_per_s
        if rate and not any(follower.counts for follower in followers):
            self._free_s = max(self._free_s, trio.current_time()) + nbytes / rate

    def _must_wait(self, follower: FollowerProgress) -> bool:
        """Return whether a follower is throttled, and if so schedule its next check."""
        wait_s = self._free_s - trio.current_time()
        if wait_s <= 0 or follower.must_begin or follower.counts:
            return False
        self._schedule(follower, wait_s)
        return True


def _is_backing_off(follower: FollowerProgress) -> bool:
    """Return whether a follower is waiting out the retry delay after a failed request."""
    return follower.must_begin and follower.due_s is not None
