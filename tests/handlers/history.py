"""What the users of a program could observe, in seconds since its start."""

from collections import Counter
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from tests.handlers.job_log import JobLog
from tests.handlers.programs import Consumer, Group, Job
from tests.support.reasons import Reason

#: In `History.terms`: the role of the Raft leader.
CONTROLLER = "controller"
#: How often the leaders are looked up.
LOOK_S = 0.02


class Finding(NamedTuple):
    """A broken rule."""

    rule: str
    text: str
    #: The circumstances by which `known.py` tells one fault from another.
    tags: frozenset[str] = frozenset()


class Judged(int):
    """What a rule yields for the cases that it has looked at, and that nothing excuses."""


@dataclass(eq=False)
class Life:
    """One process of a consumer."""

    group: Group
    plan: Consumer
    joined_s: float = inf
    #: When it was told to stop, or was killed.
    left_s: float = inf
    was_killed: bool = False
    #: The periods in which it did not run.
    stalls: list[tuple[float, float]] = field(default_factory=list)
    #: When an operator evicted it.
    evicted_s: list[float] = field(default_factory=list)
    #: When it sent something to a node.
    sent_s: list[float] = field(default_factory=list)
    #: When it received each job, by name. Only consumers in the generator's process record this.
    received_s: dict[str, list[float]] = field(default_factory=dict)
    #: The number of each machine that relayed its requests, with the beginning and the end of that.
    relays: list[list[float]] = field(default_factory=list)


@dataclass(eq=False)
class Call:
    """One call of a handler."""

    job: Job
    life: Life
    start_s: float
    end_s: float = inf
    has_failed: bool = False
    has_committed: bool = False
    #: When the handler learnt that it is to stop.
    told_s: float = inf
    #: The delivery's attempt number, or 0 if this kind of consumer does not log it.
    attempt: int = 0


@dataclass(eq=False)
class Span:
    """One step, while it ran."""

    name: str
    arguments: tuple
    begin_s: float
    end_s: float = inf
    #: When each of its phases was first seen.
    phases: dict[str, float] = field(default_factory=dict)
    #: What came of it. "skipped" means that it had nothing to act on.
    outcome: str = ""


@dataclass(eq=False)
class Publish:
    """The first publish of a job."""

    via: str
    called_s: float
    #: The first job of its batch, and its own place in that.
    batch: Job
    index: int
    message_id: str
    due_s: float
    expires_s: float = inf
    acked_s: float = inf


@dataclass(eq=False)
class Change:
    """A call that changes the events of a job or of a key."""

    #: "cancel", "erase", "reschedule", "undo" (a cancel that is then undone) or "revoke".
    kind: str
    target: Job | str
    called_s: float
    returned_s: float = inf
    #: Empty if the call failed.
    outcome: str = ""
    #: Whether it is a cancel that also stops running jobs.
    stops: bool = False


class Reading(NamedTuple):
    """The answer to a question that was open from `begin_s` to `end_s`."""

    what: str
    begin_s: float
    end_s: float
    value: object


class Term(NamedTuple):
    """The time for which a node leads, which ends with the next term."""

    begin_s: float
    #: Empty, with the machine None, while nobody leads.
    node: str
    machine: int | None
    epoch: int


@dataclass
class History:
    lives: list[Life] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    spans: list[Span] = field(default_factory=list)
    publishes: dict[Job, Publish] = field(default_factory=dict)
    changes: list[Change] = field(default_factory=list)
    readings: list[Reading] = field(default_factory=list)
    #: By group and control: each value, with the period in which it may have been in force.
    #: A pause is the control "pause" with the value 0. Infinity stands for no limit.
    limits: dict[tuple[str, str], list[list[float]]] = field(default_factory=dict)
    #: Each machine's number, with a period in which it was stopped or disturbed.
    outages: list[list[float]] = field(default_factory=list)
    #: The terms of `CONTROLLER`, and of each (topic, partition). Only simulated clusters have them.
    terms: dict[object, list[Term]] = field(default_factory=dict)
    #: Each restore: when its backup began, and when the restore began and ended.
    restores: list[list[float]] = field(default_factory=list)
    #: What nodes and workers have logged about repeats.
    reasons: list[Reason] = field(default_factory=list)
    #: What went wrong in a way that needs no judging, such as a process that ended by itself.
    findings: list[Finding] = field(default_factory=list)
    #: Only programs of the kind "jobs" have typed tasks.
    jobs: JobLog = field(default_factory=JobLog)
    end_s: float = inf
    #: How many cases each rule has judged, once the judge has run.
    judged: Counter = field(default_factory=Counter)

    def periods_of(self, *names):
        """Return when the steps of these names ran."""
        own = (one for one in self.spans if one.name in names and one.outcome != "skipped")
        return [(one.begin_s, one.end_s) for one in own]

    def read(self, what):
        return [one for one in self.readings if one.what == what]
