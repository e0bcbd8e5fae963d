"""What a supervisor adds to the cluster's status: workers that do not serve, and its own overload.

The supervisor is no node, so it sends its findings to worker 1, which reports them as its own.
"""

from collections.abc import Callable, Sequence
from typing import Final

import trio

from chronosdb.node.health.overload import describe_overload
from chronosdb.node.health.report import abbreviated
from chronosdb.node.runtime.scheduling.admission import Admission
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import NOTICE, ProblemKind

_OPTIONAL: Final = "; to do without it, restart with fewer workers"
_SURPLUS: Final = ", so that its replicas can move to the remaining workers"
#: The most workers whose failures are spelled out, so that a message fits a pipe's buffer.
_LISTED: Final = 5
_FOLLOW_S: Final = 5.0


class Findings:
    """The state of the workers that do not serve yet, by their numbers."""

    def __init__(self, machine: str, on_change: Callable[[Sequence[Problem]], None]) -> None:
        """`machine` is empty for a standalone node."""
        self._of_machine = f" of machine {machine}" if machine else ""
        self._on_change = on_change
        self._awaited = ""
        #: For each worker that waits, what would keep it from starting now, or "".
        self._waiting: dict[int, str] = {}
        self._failed: dict[int, str] = {}
        self._overload: list[Problem] = []

    async def follow(self, admission: Admission) -> None:
        """Report when the supervisor's own HTTP port is overloaded, until cancelled."""
        while True:
            await trio.sleep(_FOLLOW_S)
            self._overload = describe_overload(admission, lambda _topic: True)
            self._on_change(self._problems())

    def waits(self, number: int, awaited: str, obstacle: str) -> None:
        """Note that a worker will start when `awaited` is true, unless `obstacle` remains."""
        self._awaited = awaited
        self._waiting[number] = obstacle
        self._on_change(self._problems())

    def failed(self, number: int, reason: str, *, is_surplus: bool) -> bool:
        """Note why a worker cannot start, and return whether that is news."""
        reason += ". The supervisor keeps trying" + (_SURPLUS if is_surplus else _OPTIONAL)
        is_news = self._failed.get(number) != reason
        self._waiting.pop(number, None)
        self._failed[number] = reason
        self._on_change(self._problems())
        return is_news

    def clear(self, number: int) -> None:
        """Note that a worker serves, or is no longer wanted."""
        self._waiting.pop(number, None)
        self._failed.pop(number, None)
        self._on_change(self._problems())

    def _problems(self) -> list[Problem]:
        problems = [
            ProblemKind.NODE_DOWN.problem(
                f"worker {number}{self._of_machine} cannot start: {reason}"
            )
            for number, reason in sorted(self._failed.items())[:_LISTED]
        ]
        if self._waiting:
            numbers = sorted(self._waiting)
            noun = "workers" if numbers[1:] else "worker"
            waits = (
                f"{noun} {abbreviated(numbers)}{self._of_machine} will start when {self._awaited}"
            )
            blocked = [f"Worker {n} {self._waiting[n]}" for n in numbers if self._waiting[n]]
            message = ". ".join([waits, *blocked[:_LISTED]])
            problems.append(Problem("workers_waiting", NOTICE, "", "", message))
        return problems + self._overload
