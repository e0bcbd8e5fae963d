"""Whether the application still works on what it is sent, or hangs, or does something else."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

#: It is away when it has done nothing for so many ack timeouts.
PATIENCE: Final = 10


class ActivityTracker:
    """Of the application that holds a subscription."""

    def __init__(self) -> None:
        #: Events that wait for it are better given to others.
        self.away = False
        #: Is called when it is back.
        self.on_return: Callable[[], None] = _ignore
        #: It has shown itself since the last look.
        self._shown = True
        #: When it did so last, or will have done: an event that it works on was extended until then.
        self._shown_s = 0.0

    def show(self) -> None:
        """It does something."""
        self._shown = True
        if self.away:
            self.away = False
            self.on_return()

    def expect(self, until_s: float) -> None:
        """It may work on something until then."""
        self._shown_s = max(self._shown_s, until_s)

    def look(self, now_s: float, ack_s: float) -> None:
        """Judge, from time to time; `ack_s` is the ack timeout."""
        if self._shown:
            self._shown = False
            self._shown_s = max(self._shown_s, now_s)
        self.away = now_s >= self._shown_s + PATIENCE * ack_s


def _ignore() -> None:
    """Nobody wants to know."""
