"""Client workloads for the compared systems. They may block, as each has its own process."""

import contextlib
import random
import select
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from bench.load import HOUR_MS, Load, now_ms, scatter
from bench.peers.item import HEAD, batches, item
from bench.peers.peer import Lane, Peer
from bench.publishing import Pace, Singles
from bench.receiving import Receipts
from bench.stopwatch import Spent, Stopwatch


async def publish(peer: Peer, load: Load) -> Spent:
    """Publish all of `load`; measured from the first connection to the last ack."""
    watch = Stopwatch()
    peer.publish(batches(load), load.batch, load.callers)
    return watch.spent()


async def receive(peer: Peer, count: int, until_ms: int) -> Receipts:
    """Record the next `count` events, or as many as come before `until_ms`."""
    receipts = Receipts()
    with contextlib.closing(peer.consume()) as consumed:
        for payloads in consumed:
            received_ns = time.time_ns()
            for payload in payloads:
                number, due_ms = HEAD.unpack_from(payload)
                receipts.received_ns.append(received_ns)
                receipts.due_ms.append(due_ms)
                receipts.offsets.append(number)
            if len(receipts.offsets) >= count or now_ms() > until_ms:
                break
    return receipts


async def drain(peer: Peer, count: int) -> Spent:
    """Read a backlog of `count` events; measured until the last is received."""
    watch = Stopwatch()
    with contextlib.closing(peer.consume()) as consumed:
        for payloads in consumed:
            for payload in payloads:
                assert payload, "a payload is never empty here"
            count -= len(payloads)
            if count <= 0:
                break
        return watch.spent()


async def publish_singles(open_lane: Callable[[], Lane], callers: int, pace: Pace) -> Singles:
    """Publish single events, each on the next idle one of `callers` connections."""
    singles = Singles()
    lanes = [open_lane() for _ in range(callers)]
    try:
        time.sleep(max(0, pace.start_ms - now_ms()) / 1000)  # noqa: ASYNC251 - see above
        _Callers(lanes, singles).work(pace.turns_ns())
    finally:
        for lane in lanes:
            lane.close()
    singles.check()
    return singles


@dataclass(frozen=True, slots=True)
class _Sent:
    scheduled_ns: int
    sent_ns: int


class _Callers:
    """A dispatcher that sends events on idle connections on schedule, and records the acks."""

    def __init__(self, lanes: list[Lane], singles: Singles) -> None:
        self._lanes = {lane.fileno(): lane for lane in lanes}
        self._free = deque(lanes)
        self._singles = singles
        self._sent: dict[int, _Sent] = {}
        self._poll = select.epoll()
        for descriptor in self._lanes:
            self._poll.register(descriptor, select.EPOLLIN)

    def work(self, turns_ns: Iterator[int]) -> None:
        """Send one event at each scheduled time, then wait for the remaining acks."""
        for scheduled_ns in turns_ns:
            while not self._free or time.time_ns() < scheduled_ns:
                self._note_acks(max(0, scheduled_ns - time.time_ns()) / 1e9 if self._free else 1.0)
            self._send(scheduled_ns)
        while self._sent:
            self._note_acks(1.0)

    def _send(self, scheduled_ns: int) -> None:
        lane = self._free.popleft()
        sent_ns = time.time_ns()
        due_ms = now_ms() + int((1 + random.random()) * HOUR_MS)
        self._sent[lane.fileno()] = _Sent(scheduled_ns, sent_ns)
        lane.send(item(scatter(len(self._singles.acked_ns) + len(self._sent)), due_ms))

    def _note_acks(self, timeout_s: float) -> None:
        for descriptor, _ in self._poll.poll(timeout_s):
            lane = self._lanes[descriptor]
            if lane.acks():
                one = self._sent.pop(descriptor)
                self._singles.note(one.scheduled_ns, one.sent_ns, time.time_ns())
                self._free.append(lane)
