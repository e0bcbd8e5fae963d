"""What was going on at each time of a history, and what that excuses."""

from collections import defaultdict
from functools import cached_property
from itertools import pairwise
from math import inf, prod

from tests.handlers.ledger import Ledger
from tests.handlers.periods import at_least, overlap, union, widened
from tests.handlers.programs import OVER_HTTP, RECOVERY_S
from tests.handlers.steps.growing import POLL_S

#: The same after an orderly change of leader.
_HANDOVER_S = 8.0
_MOVES = ("transfer", "drain", "rebalance", "add_machine", "change_workers", "finalize")
#: A simulated host has no kernel that answers for a frozen process, so the idle timeout applies.
_IDLE_S = 59.0
#: A worker's ack that nobody awaits may wait for so long to share a commit. A crash then loses it.
_LINGER_S = 0.25
#: The node's default `lease_grace`.
GRACE_S = 5.0
#: The node's default `reconnect_grace`.
RECONNECT_S = 10.0
#: I33's "pause of a few seconds".
_SPLIT_S = 5.0
_REAL_TRANSIT_S = 1.0
_REAL_SLACK_S = 3.0


class Conditions:
    def __init__(self, program, history):
        self.program = program
        self.history = history
        self.ledger = Ledger(program, history)
        #: How much longer than in virtual time a wait may be.
        self.slack_s = _REAL_SLACK_S * program.is_real
        #: How long it may take until a node knows what a consumer does, or the other way round.
        self.transit_s = 0.02 + 2 * program.latency_s + 4 * program.disk_s
        self.transit_s += _REAL_TRANSIT_S * program.is_real
        self.outages = [(begin_s, end_s) for _, begin_s, end_s in history.outages]
        self.restores = [(begin_s, end_s) for _, begin_s, end_s in history.restores]
        self.overloads = [(one.begin_s, one.end_s) for one in history.read("overload")]
        self.splits = history.periods_of("split")
        #: When anything may be late, but nothing may fail or repeat.
        self.strains = widened(history.periods_of("slow_down", "narrow"), 1)
        #: When nothing had to work, because a majority was out or had only just returned.
        self.down = union([*self._without_majority(), *widened(self.restores, RECOVERY_S)])
        edges = [(time_s, time_s) for outage in self.outages for time_s in outage]
        replacing = history.periods_of("replace_machine")
        #: When events could rightly wait, because leaders were changing.
        self.unsettled = union(
            [
                *self.down,
                *widened([*edges, *replacing], RECOVERY_S),
                *widened(history.periods_of(*_MOVES), _HANDOVER_S),
            ]
        )

    @cached_property
    def slept_through_grace(self):
        """The outages after which a machine was frozen for its whole grace period (I27)."""
        freezes = self.history.periods_of("freeze")
        return [
            (begin_s, end_s)
            for begin_s, end_s in self.outages
            if not any(frozen_s == begin_s for frozen_s, _ in freezes)
            and any(a <= end_s + 1 and end_s + GRACE_S <= b for a, b in union(freezes))
        ]

    @cached_property
    def split_pauses(self):
        """When splits were draining, sealing or opening, but only the first seconds of each."""
        # The step learns of a phase by asking, so it may miss a short one before the end.
        late_s = POLL_S + 2 * self.program.producer_latency_s + self.slack_s
        found = []
        for span in self.split_spans:
            times = [at_s for phase, at_s in span.phases.items() if phase not in {"copying", "end"}]
            edges = pairwise([*times, span.end_s, span.end_s])
            found += [(a - late_s, min(b, a + _SPLIT_S)) for a, b in edges]
        return found

    @cached_property
    def split_spans(self):
        return [
            one for one in self.history.spans if one.name == "split" and one.outcome != "skipped"
        ]

    def partitions_by(self, time_s):
        """Return a multiple of each number of partitions that the topic has had until a time."""
        factors = (one.arguments[0] for one in self.split_spans if one.begin_s <= time_s)
        return self.program.partitions * prod(factors)

    def _without_majority(self):
        by_machine = defaultdict(list)
        for number, begin_s, end_s in self.history.outages:
            by_machine[number].append((begin_s, end_s + RECOVERY_S))
        out = [period for own in by_machine.values() for period in union(own)]
        return at_least(1 + self.program.is_cluster, out) + widened(self.overloads, _HANDOVER_S)

    def steps_during(self, begin_s, end_s):
        """Return the names of the steps that ran in a period."""
        names = {one.name for one in self.history.spans}
        return {name for name in names if overlap(self.history.periods_of(name), begin_s, end_s)}

    def about(self, *jobs):
        """Return the tags for a finding about some jobs."""
        return ("Kafka across a split",) * any(job.key in self._kafka_keys for job in jobs)

    @cached_property
    def _kafka_keys(self):
        """The keys that a Kafka producer has sent since the first split began."""
        publishes = self.history.read("publish")
        late = [one.value for one in publishes if overlap(self.splits, 0, one.end_s)]
        return {job.key for via, jobs, _ in late if via == "kafka" for job in jobs}


class GroupView:
    """One group's part of a history."""

    def __init__(self, conditions, group):
        self.around = conditions
        self.program = conditions.program
        self.history = history = conditions.history
        self.group = group
        self.tags = (group.mode, *group.kinds)
        self.lives = [one for one in history.lives if one.group is group]
        self.calls_with_copies = [one for one in history.calls if one.life.group is group]
        self.calls_with_copies.sort(key=lambda call: call.start_s)
        has_copies = "celery" not in group.kinds and self.program.queue == "celery"
        self.calls = self._without_copies() if has_copies else self.calls_with_copies
        #: The calls to which the group's mode and limits apply. A second priority has its own.
        self.main_calls = [one for one in self.calls if not one.job.is_side]
        self.by_job = defaultdict(list)
        self.by_key = defaultdict(list)
        for call in self.calls:
            self.by_job[call.job].append(call)
        for call in self.main_calls:
            self.by_key[call.job.key].append(call)
        number = self.program.groups.index(group)
        resets = [
            one for one in history.spans if one.name == "reset" and one.arguments == (number,)
        ]
        self.resets = [(one.begin_s, one.end_s) for one in resets]
        #: When the group was made to begin again.
        self.rewinds = [*conditions.restores, *self.resets]
        self.stalls = [stall for life in self.lives for stall in life.stalls]

    def _without_copies(self):
        """Return the calls without those that may be for a copy that Celery has stored."""
        done = set()
        calls = []
        for call in self.calls_with_copies:
            if call.job not in done or not self.around.ledger.may_be_stored_again(call.job):
                calls.append(call)
            if not call.has_failed:
                done.add(call.job)
        return calls

    def about(self, call):
        """Return the tags for a finding about a call."""
        since_s = self.history.publishes[call.job].called_s
        was_reset = overlap(self.resets, since_s, call.start_s)
        return *self.around.about(call.job), *["across a reset"] * was_reset

    def crashed_holders(self, job):
        """Return the killed workers that may have held a job, which raised its first attempt."""
        calls = self.by_job.get(job)
        if not calls or calls[0].attempt < 2:
            return []
        since_s = self.history.publishes[job].called_s
        killed = (one for one in self.lives if one.was_killed)
        return [one for one in killed if since_s < one.left_s <= calls[0].start_s]

    def members(self, time_s):
        return sum(one.joined_s <= time_s <= one.left_s for one in self.lives)

    def first_start_s(self, job):
        calls = self.by_job.get(job)
        return calls[0].start_s if calls else inf

    def timeline(self, control):
        return self.history.limits.get((self.group.name, control), [[inf, 0, inf]])

    def loosest(self, control, begin_s, end_s):
        """Return the highest value that a control may have had in a period."""
        if overlap(self.around.restores, begin_s, end_s):
            return inf
        return max(value for value, *at in self.timeline(control) if overlap([at], begin_s, end_s))

    def tightest(self, control, begin_s, end_s):
        return min(value for value, *at in self.timeline(control) if overlap([at], begin_s, end_s))

    def limited(self, *controls):
        """Return when any of the controls may have been set."""
        rows = [row for control in controls for row in self.timeline(control)]
        return [(begin_s, end_s) for value, begin_s, end_s in rows if value < inf]

    def precedes(self, job, other):
        """Tell whether a job is certainly before another in the order of due times and publishes."""
        first = self.history.publishes[job]
        second = self.history.publishes[other]
        if job.after_s or other.after_s or job.is_side != other.is_side:
            return False
        is_batch = first.batch == second.batch
        return first.index < second.index if is_batch else first.acked_s < second.called_s

    def reported_s(self, call):
        """Return by when the node knows how a call has ended, if its worker runs."""
        waits = [*self.around.unsettled, *self.around.splits]
        time_s = call.end_s + self.around.transit_s
        linger_s = _LINGER_S * (call.life.plan.kind not in {*OVER_HTTP, "webhook"})
        waits += [(begin_s - linger_s, begin_s) for begin_s, _ in self.around.outages]
        for begin_s, end_s in union(waits):
            if begin_s <= time_s and call.end_s <= end_s:
                time_s = end_s
        return time_s

    def may_have_lost_lease(self, call):
        """Tell whether a call's worker died, timed out or was out of reach before it had reported."""
        life = call.life
        span = call.start_s, self.reported_s(call)
        is_unsettled = overlap(self.around.unsettled, *span)
        if life.left_s <= span[1] and (life.was_killed or is_unsettled):
            return True
        if overlap(self.around.slept_through_grace, *span):
            return True
        if life.plan.kind == "webhook":
            return is_unsettled  # The node that made the call was lost.
        # These kinds keep a lease only for the ack timeout, whatever keeps them from renewing it.
        is_impatient = life.plan.kind in {*OVER_HTTP, "batches"}
        if is_impatient and is_unsettled and self.program.ack_timeout_s < RECOVERY_S:
            return True
        longest_s = min(life.plan.timeout_s, inf if self.program.is_real else _IDLE_S)
        return any(
            is_impatient
            or life.was_killed
            or overlap([(time_s, time_s) for time_s in life.evicted_s], *stall)
            or stall[1] - stall[0] > longest_s
            or overlap(self.around.unsettled, *stall)
            for stall in union(life.stalls)
            if overlap([stall], *span)
        )
