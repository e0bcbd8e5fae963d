"""How long an event may wait, while it could run: I4, I26, I30, I33 and I34."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from functools import lru_cache
from itertools import groupby
from math import inf
from typing import NamedTuple

from chronosdb.wire import partition_for
from tests.handlers.consumers import BATCH_S, RENEW_S
from tests.handlers.history import Life
from tests.handlers.periods import at_least, overlap, union, widened, without
from tests.handlers.programs import OVER_HTTP, TIMER_S, Job
from tests.handlers.steps.growing import PARTITIONS_MAX

#: How long an event may wait in the wrong place before it moves to a free worker.
_MOVE_S = 1.0
#: The same, while all workers are busy. I34 says "about a second".
_OVERTAKEN_S = 2.0
#: I33's "pause of a few seconds".
_SPLIT_S = 5.0
#: The node's default `lease_grace`.
_LEASE_GRACE_S = 5.0
#: A worker announces at most this many times the starts of so many seconds ahead.
_ANNOUNCED = 4
_ANNOUNCED_S = 0.25
#: How long a pull waits for events.
_PULL_S = 5.0


class _Wait(NamedTuple):
    """A period in which nothing but the want of a free worker kept a job from starting."""

    job: Job
    begin_s: float
    end_s: float


def _moves_events(view):
    """Tell whether the group's events must go to whichever worker can start them."""
    if view.group.mode == "ordered" or view.group.kinds & {"batches", "fetch"}:
        return False
    # Celery keeps what it has prefetched, on any broker. Its twin judges those settings.
    celery = [one.options for one in view.group.consumers if one.kind == "celery"]
    return all(one.get("prefetch") == 1 for one in celery) or len(view.group.consumers) == 1


def _excused(view):
    """Return the periods in which the whole group may stand still."""
    timeout_s = view.program.ack_timeout_s
    found = [*view.around.unsettled, *widened(view.rewinds, 2)]
    found += widened(view.limited("pause", "rate", "concurrency"), 2)
    found += [
        (begin_s, min(end_s, begin_s + _SPLIT_S) + 1) for begin_s, end_s in view.around.splits
    ]
    found += [(end_s - _SPLIT_S, end_s + 2) for _, end_s in view.around.splits]
    for life in view.lives:
        # A node learns of the death of an HTTP worker, or of one that is frozen, by its silence.
        is_http = life.plan.kind in OVER_HTTP
        if life.was_killed:
            missed_s = life.left_s + 1.5 + is_http * (timeout_s + 1)
            found.append((life.left_s, missed_s))
            # A split changes the leader, which waits for the reports of those it has not missed.
            met = [one for one in view.around.splits if overlap([one], life.left_s, missed_s)]
            found += [(begin_s, end_s + _LEASE_GRACE_S + _MOVE_S) for begin_s, end_s in met]
        for begin_s, end_s in life.stalls:
            # Before 0.6.0, a frozen worker keeps its buffer.
            keeps_s = inf if life.plan.release == "0.5.0" else 2 * timeout_s
            found.append((begin_s, min(end_s + 0.5, begin_s + keeps_s)))
    if "webhook" in view.group.kinds:  # After a failed call, the node slows down.
        failures = [one.start_s for one in view.calls if one.has_failed]
        found.append((min(failures, default=inf), inf))
    return union(found)


@lru_cache(maxsize=1)
def _waits(view):
    """Return the periods in which each job could have had its first call."""
    excused = _excused(view)
    ledger = view.around.ledger
    topics = view.program.topics_of(view.group)
    waits = []
    for job, publish in view.history.publishes.items():
        is_judged = view.program.topic_of(job) in topics and job.after_s < TIMER_S
        if not (is_judged and ledger.must_store(job, inf, inf)):
            continue
        changes = ledger.possible_changes(job, inf, "cancel", "revoke")
        end_s = min(view.first_start_s(job), publish.expires_s, *(one.called_s for one in changes))
        begin_s = max(publish.acked_s, publish.due_s)
        if begin_s + _MOVE_S < end_s < inf:
            holes = union([*excused, *_key_is_held(view, job, end_s)])
            waits += [_Wait(job, *period) for period in without(begin_s, end_s, holes)]
    return waits


def _key_is_held(view, job, until_s):
    """Return the periods before `until_s` in which a job had to wait for others of its key."""
    if job.is_side or view.group.mode not in {"keyed", "fair"}:
        return []
    earlier = [one for one in view.by_key.get(job.key, ()) if one.start_s < until_s]
    rate = view.tightest("key_rate", 0, until_s)
    found = [(0, earlier[-1].start_s + 1 / rate)] if earlier else []
    # An earlier job that has expired or was cancelled in the end was the one that waited.
    for other, publish in view.history.publishes.items():
        is_later = other.key == job.key and view.first_start_s(other) > until_s
        if is_later and other is not job and not view.precedes(job, other):
            found.append((publish.called_s, min(publish.expires_s, _cancelled_s(view, other))))
    limit = 1 if view.group.mode == "keyed" else view.tightest("key_concurrency", 0, until_s)
    if limit < inf:
        found += at_least(limit, [(one.start_s, _freed_s(view, one)) for one in earlier])
    return found


def _cancelled_s(view, job):
    if job.after_s >= TIMER_S:
        return view.history.publishes[job].called_s
    changes = view.around.ledger.possible_changes(job, inf, "cancel", "erase", "revoke")
    return max((one.returned_s for one in changes), default=inf)


@lru_cache(maxsize=4096)
def _freed_s(view, call):
    """Return when a call's key is free again at the latest."""
    if call.has_failed or view.may_have_lost_lease(call):
        later = [one.start_s for one in view.by_job[call.job] if one.start_s > call.start_s]
        return min(later, default=inf)
    unsent = [end_s for begin_s, end_s in call.life.stalls if begin_s <= view.reported_s(call)]
    return max([call.end_s, *unsent])


def _free_periods(view, life):
    """Return when a worker had a free slot."""
    own = [one for one in view.calls if one.life is life]
    busy = at_least(life.plan.concurrency, [(one.start_s - 0.1, one.end_s) for one in own])
    in_vain = [_in_vain(view)[life]] if life in _in_vain(view) else []
    holes = union([*busy, *life.stalls, *_isolating(view, own), *in_vain])
    return without(life.joined_s, min(life.left_s, view.history.end_s), holes)


def _isolating(view, calls):
    """Yield when a worker ran a job alone, to learn whether that has killed other workers (I19).

    That takes twice as long as the job ran in those workers, as far as the node knows, and 5 s.
    """
    previous_s = 0.0
    for call in calls:
        crashes = [one for one in view.by_job[call.job] if one.life.left_s <= call.start_s]
        crashes = [one for one in crashes if one.life.was_killed]
        # For the first crash, it is enough that the job was in the worker's buffer.
        kills = sum(life.was_killed and life.left_s <= call.start_s for life in view.lives)
        if crashes and kills > 1:
            longest_s = max(_missed_s(view, one.life) - one.start_s for one in crashes)
            since_s = max(previous_s, crashes[-1].life.left_s)
            previous_s = min(call.end_s, call.start_s + 2 * longest_s + 5)
            yield since_s, previous_s  # It first waits until the worker's other calls have ended.


@lru_cache(maxsize=1)
def _in_vain(view):
    """Return when each worker waited for its last calls to end to run a job alone, but left before.

    Each such worker needs an isolated job of its own, and they are at most half of the group.
    """
    periods = {}
    for life in sorted(view.lives, key=lambda one: one.left_s):
        own = (one for one in view.calls if one.life is life)
        begins = [one.start_s for one in own if one.start_s < life.left_s <= one.end_s]
        if begins and (isolated := sorted(_isolated_since(view, life.left_s))):
            begin_s = max(isolated[0], min(begins))
            others = sum(begin_s < end_s for _, end_s in periods.values())
            most = max(1, *(_members(view, at_s) // 2 for at_s in (begin_s, life.left_s)))
            if others < min(len(isolated), most):
                periods[life] = begin_s, life.left_s
    return periods


def _isolated_since(view, time_s):
    """Yield the last crash of each job that may be waiting at `time_s` to run alone."""
    for job, calls in view.by_job.items():
        earlier = [one for one in calls if one.start_s < time_s]
        if earlier and earlier[-1].has_failed and earlier[-1].life.was_killed:
            since_s = view.history.publishes[job].called_s
            crash_s = earlier[-1].life.left_s
            kills = sum(one.was_killed and since_s < one.left_s <= crash_s for one in view.lives)
            if kills > 1 and crash_s < time_s:
                yield crash_s


def _members(view, time_s):
    return sum(one.joined_s <= time_s <= one.left_s for one in view.lives)


def _missed_s(view, life):
    """Return when the node takes a killed worker to have crashed."""
    return life.left_s + (view.program.ack_timeout_s if life.plan.kind in OVER_HTTP else 0.5)


def no_idle_capacity(view):
    """While a worker has a free slot, no event that its limits allow to start waits for long."""
    if not _moves_events(view):
        return
    allowed_s = _MOVE_S + view.around.slack_s + 2 * view.around.transit_s
    free = [period for life in view.lives for period in _free_periods(view, life)]
    free = [(begin_s, end_s) for begin_s, end_s in free if end_s - begin_s > allowed_s]
    kept = _KeptByFrozen(view)
    for wait in _waits(view):
        for begin_s, end_s in free:
            idle = max(begin_s, wait.begin_s), min(end_s, wait.end_s)
            if idle[1] - idle[0] > allowed_s and not kept.excuses(wait.job, *idle):
                text = f"{wait.job.name} waited beside a free worker from {idle[0]:.1f} to {idle[1]:.1f}"
                yield text, *_circumstances(view, wait.job, *idle)
                break


def _circumstances(view, job, begin_s, end_s):
    if overlap(view.around.splits, begin_s, end_s):
        yield "during a split"
    if view.first_start_s(job) == inf:
        yield "expired"
    if sum(life.was_killed and life.left_s < end_s for life in view.lives) > 1:
        yield "after two kills"
    if overlap(view.stalls, begin_s, end_s):
        yield "beside a frozen worker"
    yield from view.around.about(job)
    if view.program.is_urgent(job):
        yield "urgent"


class _KeptByFrozen:
    """A frozen worker keeps the events that it was about to start, for twice its timeout at most."""

    def __init__(self, view):
        self._view = view
        self._jobs = defaultdict(set)

    def excuses(self, job, begin_s, end_s):
        for life in self._view.lives:
            for stall in life.stalls:
                own = self._jobs[life, stall]
                called_s = self._view.history.publishes[job].called_s
                is_earlier = called_s <= stall[0]
                kept_s = stall[1]
                if life.plan.kind == "pull":  # It may miss the response to its open request.
                    is_earlier = called_s <= stall[0] + _PULL_S
                    kept_s = stall[0] + _PULL_S + self._view.program.ack_timeout_s
                is_bounded = end_s < stall[0] + 2 * life.plan.timeout_s + _MOVE_S
                is_kept = (
                    is_earlier and is_bounded and overlap([(stall[0], kept_s)], begin_s, end_s)
                )
                if is_kept and len(own | {job}) <= self._announced(life, stall[0]):
                    own.add(job)
                    return True
        return False

    def _announced(self, life: Life, time_s):
        """Return how many starts a worker may have announced just before it froze."""
        starts = [one.start_s for one in self._view.calls if one.life is life]
        recent = sum(time_s - _ANNOUNCED_S <= start_s <= time_s for start_s in starts)
        first = bisect_left(life.sent_s, time_s - 2 * self._view.program.latency_s - 0.001)
        is_asking = first < len(life.sent_s) and life.sent_s[first] <= time_s + 0.001
        is_child = not life.sent_s
        return (life.plan.concurrency + _ANNOUNCED * recent) * bool(recent or is_asking or is_child)


def no_overtaking(view):
    """No event waits while other workers keep starting later or less urgent ones (I34)."""
    if not _moves_events(view):
        return
    # A job that comes back goes to the front, but each slot may have been promised another.
    slots = sum(one.concurrency for one in view.group.consumers)
    firsts = [calls[0] for calls in view.by_job.values()]
    kept = _KeptByFrozen(view)
    for wait in _waits(view):
        holder = view.by_job[wait.job][0].life if view.by_job.get(wait.job) else None
        # A group's only worker may have had the job in its own buffer until it crashed.
        crashed = view.crashed_holders(wait.job)
        starts = [
            call.start_s
            for call in firsts
            if wait.begin_s < call.start_s < wait.end_s and call.life is not holder
            if _outranks(view, wait.job, call.job)
            if not (call.life in crashed and _members(view, call.start_s) == 1)
        ]
        allowed_s = _OVERTAKEN_S + view.around.slack_s
        late = [start_s for start_s in starts if start_s > starts[0] + allowed_s]
        if len(late) > slots and not kept.excuses(wait.job, late[0], late[-1]):
            text = f"{wait.job.name} was overtaken by {len(starts)} jobs"
            period = starts[0], starts[-1]
            yield (
                f"{text} from {period[0]:.1f} to {period[1]:.1f}",
                *_circumstances(view, wait.job, *period),
            )


def _outranks(view, job, other):
    if job.is_side != other.is_side:
        return view.program.is_urgent(job)
    count = view.program.partitions
    while view.around.splits and 2 * count <= PARTITIONS_MAX:
        count *= 2
    partitions = {partition_for(one.key.encode(), b"", count) for one in (job, other)}
    # A Kafka producer that has not heard of a split chooses among the former partitions.
    is_together = len(partitions) == 1 and not view.around.about(job, other)
    is_shared = view.group.mode == "shared" or job.is_side
    return is_shared and is_together and view.precedes(job, other)


def batches_stay_large(view):
    """A consumer of batches gets large ones while many events of different keys wait."""
    if "batches" not in view.group.kinds:
        return
    waits = [one for one in _waits(view) if one.end_s - one.begin_s > _MOVE_S + view.around.slack_s]
    for life in view.lives:
        own = [one.start_s for one in view.calls if one.life is life]
        small = 0
        for start_s, batch in groupby(own):
            waiting = {one.job.key for one in waits if one.begin_s + BATCH_S < start_s < one.end_s}
            small = small + 1 if len(waiting) >= 50 and len(list(batch)) < 10 else 0
            if small == 5:
                text = f"its batch at {start_s:.1f} was the fifth small one"
                yield f"{text}, beside {len(waiting)} waiting keys", life.plan.release


def stopped_handlers_are_told(view):
    """A handler learns of its stop within a second, or an HTTP worker at its next renewal (I36)."""
    around = view.around
    for call in view.calls:
        plan = call.life.plan
        if plan.release or plan.kind in {"batches", "celery", "fetch"}:
            continue
        for stop in around.ledger.stops(call.job):
            begin_s = max(stop.returned_s, call.start_s)
            end_s = min(call.told_s, call.end_s, call.start_s + plan.timeout_s)
            has_no_lease = (
                view.may_have_lost_lease(call)
                or overlap(view.rewinds, min(stop.called_s, call.start_s - 1), end_s)
                or around.ledger.possible_changes(call.job, end_s, "erase")
            )
            holes = union([*around.unsettled, *around.splits, *call.life.stalls])
            waits_s = [b - a for a, b in without(begin_s, end_s, holes)] if begin_s < end_s else []
            allowed_s = (RENEW_S if plan.kind == "pull" else 1) + 2 * around.transit_s
            if max(waits_s, default=0) > allowed_s + around.slack_s and not has_no_lease:
                yield f"{call.job.name} was stopped at {begin_s:.3f}, and not told until {end_s:.3f}"


RULES = (no_idle_capacity, no_overtaking, batches_stay_large, stopped_handlers_are_told)
