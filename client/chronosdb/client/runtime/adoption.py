"""Puts asyncio tasks into an anyio cancel scope that they have not entered.

anyio does this for the tasks of a task group, but has no public function for it. Entering a scope
has the same effect at several times the cost, and remains the fallback.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any, cast

import anyio


class Adopter:
    """Adds new tasks to one scope.

    Raises:
        AttributeError: this version of anyio lacks the private names that it needs.
    """

    def __init__(self, scope: anyio.CancelScope) -> None:
        backend = sys.modules[type(scope).__module__]
        self._scope = scope
        self._states = backend._task_states  # noqa: SLF001
        self._new_state = backend.TaskState
        self._tasks: set[asyncio.Task[Any]] = cast("Any", scope)._tasks  # noqa: SLF001

    def add(self, task: asyncio.Task[Any]) -> None:
        """Put a task that is in no scope yet into this one."""
        self._states[task] = self._new_state(None, self._scope)
        self._tasks.add(task)

    def remove(self, task: asyncio.Task[Any]) -> None:
        """Take a task out that is about to end."""
        self._tasks.discard(task)
