"""Exactly-once delivery of command outcomes to their callbacks.

PySyncObj may invoke a callback mid-operation, twice or never, and reapplies a command if the
callback raises. Outcomes are therefore queued here and delivered after the library returns.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from chronosdb.raft.errors import OutcomeUnknownError, RaftError
from chronosdb.raft.machine.result import Result

Outcome: TypeAlias = Result | RaftError
OnResult: TypeAlias = Callable[[Outcome], None]


class Outcomes:
    """Tracks submitted commands, and queues their results until their callbacks can run."""

    def __init__(self) -> None:
        #: Invariant: in the order of submission.
        self._waiting: dict[int, OnResult] = {}
        self._next_ticket = 0
        self._settled: deque[tuple[OnResult, Outcome]] = deque()

    @property
    def waiting(self) -> int:
        """The number of submitted commands that have no result or error yet."""
        return len(self._waiting)

    def expect(self, on_result: OnResult) -> OnResult:
        """Register a command's callback; return a one-shot function that queues its result."""
        ticket = self._next_ticket
        self._next_ticket += 1
        self._waiting[ticket] = on_result
        return partial(self._settle, ticket)

    def settle_at_once(self, on_result: OnResult, outcome: Outcome) -> None:
        """Queue the callback of a command whose result or error is known without waiting for Raft."""
        self._settled.append((on_result, outcome))

    def settle_all_unknown(self, why: str) -> None:
        """Queue an OutcomeUnknownError for every waiting command."""
        for ticket in list(self._waiting):
            self._settle(ticket, OutcomeUnknownError(why))

    def notify(self) -> None:
        """Invoke the callbacks of all queued outcomes. Their exceptions propagate."""
        while self._settled:
            on_result, outcome = self._settled.popleft()
            on_result(outcome)

    def _settle(self, ticket: int, outcome: Outcome) -> None:
        on_result = self._waiting.pop(ticket, None)
        if on_result is not None:
            self._settled.append((on_result, outcome))
