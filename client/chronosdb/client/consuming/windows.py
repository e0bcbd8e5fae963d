"""Tells the nodes how many more events a busy worker can start.

A node only estimates that, from the worker's speed in one topic. It cannot see the worker's other
topics and nodes. So a worker in long jobs sets a *window* on each node; see `wire.messages.Window`.
While it is busy the window is closed, and events wait in the node for whichever worker is free first.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from chronosdb.client.consuming.attachment import Attachment
from chronosdb.client.consuming.inbox import Inbox
from chronosdb.client.runtime.threads import loop_clock

#: After this time, the other nodes no longer wait for the one that was asked first. It may be frozen.
_LEAD_S: Final = 0.02
#: Buffered events that have waited this long for a sign of life from their node fill no slot.
_STUCK_S: Final = 0.1


class Windows:
    """A subscription's windows on all its nodes."""

    def __init__(self, inbox: Inbox, attachments: Callable[[], list[Attachment]]) -> None:
        self._inbox = inbox
        self._attachments = attachments
        #: Counts the openings, to choose the node that is asked first.
        self._turn = 0
        self._now_s = loop_clock()
        self._lead_ends_s = 0.0
        #: Whether the other nodes are to be asked once that one has answered.
        self._asks_more = False

    @property
    def is_asking(self) -> bool:
        """Whether any node may be about to send events that have waited for a free slot."""
        return self._asks_more or self._awaits_answer()

    def _awaits_answer(self) -> bool:
        return any(one.window.is_asking(one.received) for one in self._attachments() if one.window)

    def _stuck(self, node: Attachment) -> int:
        since_s = None if node.starts is None else node.starts.waiting_since_s
        is_silent = since_s is not None and self._now_s() >= since_s + _STUCK_S
        return node.account.buffered if is_silent else 0

    def set(self, wanted: int | None, *, is_idle: bool) -> None:
        """Buffer `wanted` events, and hand back a surplus. With None, the nodes decide.

        They also do for an only member, whose buffer delays nobody, and if any of them is too old.
        """
        nodes = [(one, one.window) for one in self._attachments()]
        if wanted is None or not all(window and window.is_shared for _, window in nodes):
            self._asks_more = False
            for node, _ in nodes:
                node.set_window(None, is_idle=False)
            return
        inbox = self._inbox
        buffered = inbox.credits.buffered + sum(len(chunk.claiming) for chunk in inbox.leases)
        room = max(0, wanted - buffered + sum(self._stuck(node) for node, _ in nodes))
        closed = [node for node, window in nodes if window and window.is_closed(node.received)]
        # If all nodes were asked at once, the nearest would always win the slot.
        if room and len(closed) == len(nodes) > 1:
            self._turn += 1
            self._lead_ends_s = self._now_s() + _LEAD_S
            del closed[self._turn % len(closed)]
        elif self._now_s() >= self._lead_ends_s or not self._awaits_answer():
            closed.clear()
        self._asks_more = bool(room and closed)
        for node, _ in nodes:
            if node not in closed:
                node.set_window(room, is_idle=is_idle and not buffered)
        if buffered > 2 * wanted:
            inbox.release_buffer(keep=wanted)
