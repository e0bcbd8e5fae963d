"""Keeps running events through a change of leader or a lost connection (guarantee I27).

Before a leader delivers anything from a partition, it asks which events the consumer has from
earlier leaders or connections. The consumer reports its running events and unconfirmed acks, and
gives up the events that it has not started. If a running event is delivered again anyway, its
handler continues under the new lease.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice, pairwise

import anyio

from chronosdb.client.consuming.attachment import Attachment, Source
from chronosdb.client.consuming.background_acks import BackgroundAcks
from chronosdb.client.consuming.chunk import Chunk, Slice
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.consuming.runs import merged
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_EXTEND_MS
from chronosdb.wire.text import LISTED_MAX


class Resumer:
    """Moves one subscription's leases to the node that serves them now."""

    def __init__(
        self, inbox: Inbox, acks: BackgroundAcks, attachments: Callable[[], Iterable[Attachment]]
    ) -> None:
        self._inbox = inbox
        self._acks = acks
        #: Returns the subscription's links to all nodes.
        self._attachments = attachments
        #: The events of each `ack` and `nack` call in progress, under a key that is unique to the
        #: call.
        self.acking: dict[object, Sequence[Slice]] = {}
        self._nacking: dict[object, Sequence[Slice]] = {}

    @property
    def holds_nothing(self) -> bool:
        """Whether there is nothing to report or to give up, in any partition."""
        account = self._inbox.credits
        return not (account.held or account.buffered or self._acks or self.acking or self._nacking)

    @contextmanager
    def nacking(self, slices: Sequence[Slice]) -> Iterator[None]:
        """Keep reporting the leases of `slices` to new leaders during the block, which nacks them.

        The events count as settled already, but the nack needs their leases to succeed.
        """
        self._nacking[call := object()] = slices
        try:
            yield
        finally:
            del self._nacking[call]

    def answer(self, attachment: Attachment, request: m.AskLeases) -> None:
        """Answer a leader's `AskLeases` with this consumer's leases and unconfirmed acks.

        The leases of started events move to that leader, and the unstarted events are given up.
        """
        source = Source(request.partition, request.since_ms)
        self._note_epoch(attachment, request.partition, request.epoch)
        leases: dict[int, tuple[int, int]] = {}
        for part in _of_source(self._nacking.values(), source):
            chunk = part.chunk
            for index in part.indices:
                leases[chunk.positions[index]] = chunk.attempts[index], _lease_ms(chunk.lease_s)
        for chunk in self._inbox.leases:
            if chunk.source == source and request.partition not in attachment.deposed:
                for index, left_s in self._inbox.move(chunk, attachment).items():
                    leases[chunk.positions[index]] = chunk.attempts[index], _lease_ms(left_s)
        finished = self._acks.unconfirmed(source)
        for part in _of_source(self.acking.values(), source):
            finished += part.runs()
        attachment.report_leases(request, _rows(leases), merged(finished))

    def check_leases(self, attached: Callable[[int], Attachment | None]) -> None:
        """Find out which of the first running jobs have lost their leases, in order to name them.

        A report has no response, and a worker's next renewal can be minutes away. `attached` returns
        the subscription on a partition's leader.
        """
        leases = self._inbox.leases
        now_s = anyio.current_time()
        orphans = (chunk for chunk in leases if chunk in leases.orphans)
        jobs = ((chunk, index) for chunk in orphans for index in leases.running(chunk, now_s))
        for chunk, index in islice(jobs, LISTED_MAX):
            if (leader := attached(chunk.partition)) is not None:
                runs = Slice(chunk, index, index + 1).runs()
                reply = leader.extend(chunk.source, runs, chunk.attempts[index], 0, started=True)
                reply.then(partial(self._inbox.losses.check, chunk.attachment, chunk, [index]))

    def receive(self, message: m.Deliver, attachment: Attachment) -> None:
        """Add a delivery to the buffer, except for the events that must not start.

        Events from a deposed leader are released at once. An event that is already running here is
        not buffered a second time: the running call takes over its new lease.
        """
        chunk = Chunk(message, attachment)
        inbox = self._inbox
        # The new leader was not told of these events, and may deliver them to another consumer.
        if chunk.partition in attachment.deposed:
            inbox.receive(chunk)
            inbox.release_moved(lambda other: other is not chunk)
            inbox.on_freed()
        elif inbox.credits.held and (repeats := self._adopt_repeats(chunk)):
            inbox.credits.receive(chunk.account, len(repeats))
            inbox.credits.hand_out(chunk.account, len(repeats))
            inbox.credits.settle(chunk.account, len(repeats))
            attachment.free(chunk.nbytes)
            for before, after in pairwise([-1, *repeats, chunk.end]):
                if before + 1 < after:
                    inbox.receive(Chunk(message, attachment).narrowed(before + 1, after))
            inbox.on_freed()
        else:
            inbox.receive(chunk)

    def _adopt_repeats(self, chunk: Chunk) -> list[int]:
        """Find the events of a new chunk that are already running, and return their indices.

        Each running event continues under the new delivery's lease, and the node is told that it
        has started.
        """
        leases = self._inbox.leases
        if max(chunk.attempts) == 1 and not leases.orphans:
            return []
        now_s = chunk.attachment.connection.received_s
        running = {
            other.positions[index]: (other, index)
            for other in leases
            if other.running and other.source == chunk.source
            for index in leases.running(other, now_s)
        }
        repeats = [i for i, position in enumerate(chunk.positions) if position in running]
        for repeat in repeats:
            other, index = running[chunk.positions[repeat]]
            if other.attachment is not chunk.attachment:
                self._inbox.move(other, chunk.attachment)
            other.set_attempt(index, chunk.attempts[repeat])
        for attempt, runs in chunk.leases(repeats).items():
            chunk.attachment.extend(chunk.source, runs, attempt, 0, started=True)
        return repeats

    def _note_epoch(self, attachment: Attachment, partition: int, epoch: int) -> None:
        """Record a node's leader epoch in a partition, and mark older leaders as deposed."""
        attachment.epochs[partition] = epoch
        attachment.deposed.discard(partition)
        others = [one for one in self._attachments() if partition in one.epochs]
        latest = max((one.epochs[partition] for one in others), default=epoch)
        for other in others:
            if other.epochs[partition] < latest:
                other.deposed.add(partition)


def _of_source(calls: Iterable[Sequence[Slice]], source: Source) -> Iterator[Slice]:
    return (part for slices in calls for part in slices if part.chunk.source == source)


def _lease_ms(seconds: float) -> int:
    return max(1, min(math.ceil(seconds * 1000), MAX_EXTEND_MS))


def _rows(leases: dict[int, tuple[int, int]]) -> list[list[int]]:
    """Merge (attempt, lease_ms) by position into the rows of `HeldLeases.running`."""
    rows: list[list[int]] = []
    for position, terms in sorted(leases.items()):
        if rows and rows[-1][1:] == [position, *terms]:
            rows[-1][1] += 1
        else:
            rows.append([position, position + 1, *terms])
    return rows
