"""What the users of a program's workers could observe, in virtual seconds."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from tests.handlers.programs import Job, WorkerPlan


@dataclass(eq=False)
class Life:
    """One process of a worker."""

    plan: WorkerPlan
    joined_s: float = inf
    #: When it was told to stop, or was killed.
    left_s: float = inf
    was_killed: bool = False
    #: The periods in which it did not run.
    stalls: list[tuple[float, float]] = field(default_factory=list)
    #: When it sent something to a node.
    sent_s: list[float] = field(default_factory=list)
    #: The exception that ended it.
    error: BaseException | None = None


@dataclass(eq=False)
class Call:
    """One call of a handler. `job` is None for the urgent handler."""

    job: Job | None
    life: Life
    start_s: float
    end_s: float = inf
    has_failed: bool = False


@dataclass
class History:
    lives: list[Life] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    #: When each job's publish returned, in the order of publishing.
    stored_s: dict[Job, float] = field(default_factory=dict)
    #: Each cancel's job, when it was called and when it returned, and its outcome.
    cancels: list[tuple[Job, float, float, str]] = field(default_factory=list)
    #: The periods in which a node was restarting.
    restarts: list[tuple[float, float]] = field(default_factory=list)
    #: Each `key_rate`, with the period in which it may have been in force.
    key_rates: list[list[float]] = field(default_factory=list)
    #: The events that the group had not finished at the end.
    lag: int = 0
