"""Tells the nodes how many more events a busy worker can start.

A node only estimates that, from the worker's speed in one topic. It cannot see the worker's other
topics and nodes. So a worker in long jobs sets a *window* on each node; see `wire.messages.Window`.
While it is busy the window is closed, and events wait in the node for whichever worker is free first.
"""

import sys
from collections.abc import Callable, Sequence
from typing import Final

from chronosdb.client.consuming.attachment import Attachment
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.runtime.threads import loop_clock

#: Buffered events that have waited this long for a sign of life from their node fill no slot.
_STUCK_S: Final = 0.1


def deal(count: int, limits: Sequence[int]) -> list[int]:
    """Deal `count` turns round robin to takers with the given limits, and return what each gets."""
    dealt = [0] * len(limits)
    while count and (takers := [i for i, limit in enumerate(limits) if dealt[i] < limit]):
        each = max(1, count // len(takers))
        for i in takers[:count]:
            more = min(each, limits[i] - dealt[i])
            dealt[i] += more
            count -= more
    return dealt


class Windows:
    """A subscription's windows on all its nodes."""

    def __init__(self, inbox: Inbox, attachments: Callable[[], list[Attachment]]) -> None:
        self._inbox = inbox
        self._attachments = attachments
        self._now_s = loop_clock()

    @property
    def is_asking(self) -> bool:
        """Whether any node may be about to send events that have waited for a free slot."""
        return any(one.window.is_asking for one in self._attachments() if one.window)

    @property
    def apply(self) -> bool:
        """False for an only member, whose buffer delays nobody, and until each node has said."""
        return all(one.window and one.window.is_shared for one in self._attachments())

    @property
    def sources(self) -> int:
        """The number of nodes whose events wait, here or there."""
        return sum(one.account.buffered > 0 or _will_fill(one) for one in self._attachments())

    @property
    def supply(self) -> int:
        """How many events are buffered, or can be expected on request."""
        nodes = self._attachments()
        return sys.maxsize if any(map(_will_fill, nodes)) else self._at_hand(nodes)

    def lift(self) -> None:
        """Let the nodes decide what they send."""
        self._inbox.outdate_windows()
        self._inbox.outdated = None
        for node in self._attachments():
            node.set_window(None, is_idle=False)

    def set(self, turns: int, possible: int, spare: int, *, is_idle: bool) -> None:
        """Fill the buffer up to `turns` events, from the nodes with a backlog in turn.

        Each node that may have events can fill it up to `possible`, and each other up to `spare`.
        """
        nodes = self._attachments()
        at_hand = self._at_hand(nodes)
        left = max(0, turns - at_hand)
        line = sorted(filter(_will_fill, nodes), key=lambda node: node.started_s)
        total = left + sum(node.account.buffered for node in line)
        rooms = {}
        for node, share in zip(line, deal(total, [total] * len(line)), strict=True):
            rooms[node] = min(left, max(0, share - node.account.buffered))
            left -= rooms[node]
        inbox = self._inbox
        inbox.is_shut = inbox.is_dormant = not (at_hand or inbox.credits.buffered)
        for node in nodes:
            may_have_events = node.window is not None and node.window.may_have_events
            room = rooms.get(node, max(0, (possible if may_have_events else spare) - at_hand))
            node.set_window(room, is_idle=is_idle and room > 0 and not at_hand)
            inbox.is_shut &= not room
            inbox.is_dormant &= not (room or may_have_events)

    def _at_hand(self, nodes: list[Attachment]) -> int:
        """Count the events that have arrived and can start."""
        count = sum(len(chunk.claiming) for chunk in self._inbox.leases)
        for node in nodes:
            since_s = node.starts.waiting_since_s if node.starts else None
            if since_s is None or self._now_s() < since_s + _STUCK_S:
                count += node.account.buffered
        return count


def _will_fill(node: Attachment) -> bool:
    return node.window is not None and node.window.will_fill
