"""Tells whether the signal that stops a worker may have ended a task's child processes too.

A supervisor such as systemd signals all of a service's processes. Python has no hook for every way
to start a child, and a task can report a child's end with any exception. So this asks the kernel.
"""

import asyncio
import math
import os
import sys
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Final

#: A child can end, and its task can fail, this long before the worker handles its own signal.
_LEAD_S: Final = 0.25
#: After such a wait, failures for this long wait only until the event loop has run for a moment, and
#: so has handled any signal that was already sent. Otherwise a backlog of failures would crawl.
_HURRY_S: Final = 5.0
_MOMENT_S: Final = 0.005


class StopSignal:
    """The worker's first stop signal, and whether the worker had child processes at that time."""

    def __init__(self) -> None:
        self.has_arrived = False
        self._met_children: Future[bool] = Future()
        #: The last two samples of `_reaped`.
        self._older = self._newer = _reaped()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._hurry_until_s = -math.inf

    def watch_children(self) -> None:
        """Keep sampling on the running event loop, to know later whether a child has just ended."""
        self._older = self._newer
        self._newer = _reaped()
        self._loop = asyncio.get_running_loop()
        self._loop.call_later(_LEAD_S, self.watch_children)

    def arrive(self) -> None:
        """Record the signal."""
        if not self.has_arrived:
            self.has_arrived = True
            self._met_children.set_result(self._has_recent_children())

    def may_have_broken_task(self) -> bool:
        """Tell whether the signal may be why a task has just failed."""
        if self._loop is not None and not self.has_arrived and self._has_recent_children():
            self._wait_for_signal(self._loop)
        return self.has_arrived and self._met_children.result()

    def _wait_for_signal(self, loop: asyncio.AbstractEventLoop) -> None:
        # A child that lives on, such as a fork server, may have lost one of its own.
        if loop.time() >= self._hurry_until_s and _reaped() != self._older:
            wait([self._met_children], _LEAD_S)
            self._hurry_until_s = loop.time() + _HURRY_S
            return
        has_run: Future[None] = Future()
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(loop.call_later, _MOMENT_S, has_run.set_result, None)
            wait([has_run], _LEAD_S)

    def _has_recent_children(self) -> bool:
        # In this order, because another thread can reap the last child between the two.
        return _has_children() or _reaped() != self._older


if sys.platform == "win32":

    def _has_children() -> bool:
        return False

    def _reaped() -> float:
        return 0

else:
    import resource

    def _has_children() -> bool:
        """Tell whether this process has a child, running or ended, without reaping it."""
        if (waitid := getattr(os, "waitid", None)) is None:  # Windows lacks it.
            return True
        try:
            waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return False
        return True

    def _reaped() -> float:
        """Return a number that grows whenever this process reaps a child."""
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_minflt + usage.ru_utime + usage.ru_stime
