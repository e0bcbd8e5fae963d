"""The queue of proposals that wait for a partition's next write group."""

from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Final

from chronosdb.node.partition.writing.staging import Proposal
from chronosdb.wire.errors import Overloaded

_GROUP_PROPOSALS: Final = 4096


class ProposalQueue:
    """A partition's FIFO queue of proposals, with a byte limit on publishes."""

    def __init__(self, queue_bytes: int, group_bytes: int, *, one_by_one: bool) -> None:
        """Queue up to `queue_bytes` of publishes, and form write groups of about `group_bytes`."""
        self._queue_bytes = queue_bytes
        self._group_bytes = group_bytes
        self._group_proposals = 1 if one_by_one else _GROUP_PROPOSALS
        self.waiting: deque[Proposal] = deque()
        #: Invariant: bytes of the publishes in the queue.
        self._nbytes = 0
        #: Requests that nobody awaits. They are not in the queue until `end_linger`.
        self._lingering: list[Proposal] = []
        #: When the lingering requests may join a write group, and when the first of them arrived.
        self.linger_ends_ms = inf
        self._lingered_ms = -inf

    def add(self, proposal: Proposal) -> bool:
        """Queue a proposal, and return whether it is the only one.

        If the queue is full, a publish raises Overloaded. Acks are always accepted.
        """
        if proposal.sheddable:
            if self._nbytes > self._queue_bytes:
                raise Overloaded(f"the write queue is full ({self._nbytes} bytes); slow down")
            self._nbytes += proposal.nbytes
        self.waiting.append(proposal)
        return len(self.waiting) == 1

    def linger(self, proposal: Proposal, now_ms: int, linger_ms: int) -> None:
        """Hold back a request that nobody awaits, so that more acks can join it.

        If such requests are rare, waiting would gather nothing, so it may join the next write
        group.
        """
        if not self._lingering:
            is_rare = now_ms - self._lingered_ms > 2 * linger_ms
            self.linger_ends_ms = now_ms if is_rare else now_ms + linger_ms
            self._lingered_ms = now_ms
        self._lingering.append(proposal)

    def end_linger(self) -> bool:
        """Queue the requests that were held back, and return whether there were any."""
        if not self._lingering:
            return False
        lingering = self._lingering
        self._lingering = []
        self.linger_ends_ms = inf
        for proposal in lingering:
            self.add(proposal)
        return True

    def take(self) -> list[Proposal]:
        """Dequeue the requests for the next write group. One marked `exclusive` is taken alone."""
        group: list[Proposal] = []
        nbytes = 0
        while self.waiting and len(group) < self._group_proposals and nbytes < self._group_bytes:
            if group and (group[-1].exclusive or self.waiting[0].exclusive):
                break
            proposal = self.waiting.popleft()
            group.append(proposal)
            nbytes += proposal.nbytes
            if proposal.sheddable:
                self._nbytes -= proposal.nbytes
        return group

    def put_back(self, proposals: Sequence[Proposal]) -> None:
        """Put dequeued proposals back at the front of the queue, in the same order."""
        self.waiting.extendleft(reversed(proposals))
        self._nbytes += sum(proposal.nbytes for proposal in proposals if proposal.sheddable)

    def take_all(self) -> list[Proposal]:
        """Remove and return all queued proposals."""
        taken = list(self.waiting)
        self.waiting.clear()
        self._nbytes = 0
        return taken
