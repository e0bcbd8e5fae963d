"""How long an event may wait, while it could run: I4, I26, I30, I33 and I34."""

from bisect import bisect_left
from collections import defaultdict
from functools import lru_cache
from itertools import groupby, pairwise
from math import inf
from typing import NamedTuple

from tests.handlers.consumers import BATCH_S, RENEW_S
from tests.handlers.history import Judged, Life
from tests.handlers.periods import common, overlap, union, without
from tests.handlers.programs import TIMER_S, Job
from tests.handlers.rules import excuses
from tests.handlers.rules.conditions import RECONNECT_S
from tests.handlers.rules.excuses import MOVE_S

#: How long later or less urgent events may pass one. I34 says "about a second".
_OVERTAKEN_S = 2.0
_PASSED_S = 1.5
#: A group with a backlog must reach half its rate in any period of this length.
_RATE_S = 8.0
#: A worker announces at most this many times the starts of so many seconds ahead.
_ANNOUNCED = 4
_ANNOUNCED_S = 0.25
#: How long a pull waits for events.
_PULL_S = 5.0
#: The topics of other priorities have the default.
_SIDE_ACK_TIMEOUT_S = 30.0


class _Wait(NamedTuple):
    """A period in which nothing but the want of a free worker kept a job from starting."""

    job: Job
    begin_s: float
    end_s: float


@lru_cache(maxsize=1)
def _jobs(view):
    """Return the period from each job's due time to its first call, or to when it was given up."""
    ledger = view.around.ledger
    topics = view.program.topics_of(view.group)
    found = {}
    for job, publish in view.history.publishes.items():
        if view.program.topic_of(job) in topics and job.after_s < TIMER_S and publish.acked_s < inf:
            changes = ledger.possible_changes(job, inf, "cancel", "revoke", "erase")
            ends_s = [view.first_start_s(job), publish.expires_s, *(c.called_s for c in changes)]
            times = publish.called_s, publish.acked_s
            ends_s += [at_s for at_s, _ in view.around.restores if not ledger.is_kept(*times, at_s)]
            found[job] = max(publish.acked_s, publish.due_s), min(ends_s)
    return found


@lru_cache(maxsize=1)
def _waits(view):
    """Return the periods in which each job could have had its first call."""
    waits = []
    for job, (begin_s, end_s) in _jobs(view).items():
        if begin_s + MOVE_S < end_s < inf:
            holes = [*excuses.excused(view, job), *excuses.waits_for_others(view, job, end_s)]
            holes = union(holes + excuses.limit_is_reached(view, job.is_side))
            waits += [_Wait(job, *period) for period in without(begin_s, end_s, holes)]
    return waits


def _judged(view, jobs):
    """Count the jobs that have started, unless an excuse would have let them wait a second longer."""
    starts = [(job, view.first_start_s(job)) for job in jobs if view.first_start_s(job) < inf]
    return Judged(
        sum(
            not any(a < start_s < b - MOVE_S for a, b in excuses.excused(view, job))
            for job, start_s in starts
        )
    )


def _may_run(view, job, life):
    """Tell whether a worker could be sent a job. In an ordered group, a partition has one worker."""
    if view.group.mode != "ordered" or job.is_side:
        return True
    return job in view.by_job and view.by_job[job][0].life is life


def no_idle_capacity(view):
    """While a worker has a free slot, no event that its limits allow to start waits for long."""
    if not view.group.has_workers:
        return
    yield _judged(view, _jobs(view))
    allowed_s = MOVE_S + view.around.slack_s + 2 * view.around.transit_s
    free = [(life, *period) for life in view.lives for period in excuses.free_periods(view, life)]
    free = [(life, begin_s, end_s) for life, begin_s, end_s in free if end_s - begin_s > allowed_s]
    kept = _KeptBySilent(view)
    for wait in _waits(view):
        for life, begin_s, end_s in free:
            idle = max(begin_s, wait.begin_s), min(end_s, wait.end_s)
            is_long = idle[1] - idle[0] > allowed_s and _may_run(view, wait.job, life)
            if is_long and not kept.excuses(wait.job, *idle):
                text = f"{wait.job.name} waited beside a free worker from {idle[0]:.1f} to {idle[1]:.1f}"
                yield text, *_circumstances(view, wait.job, *idle)
                break


def rates_are_reached(view):
    """A group that has a rate and a backlog starts about that rate, while workers have room.

    A worker has room if it has a free slot, and had it for one event if it starts a less urgent one.
    """
    if not view.group.has_workers or view.group.mode == "ordered":
        return
    waits = [one for one in _waits(view) if not one.job.is_side]
    free = [period for life in view.lives for period in excuses.free_periods(view, life)]
    passing = [one.start_s for one in view.calls if one.job.is_side]
    passing = [] if view.program.is_side_urgent else passing
    backlog = union([(one.begin_s, one.end_s) for one in waits])
    for rate, *period in (one for one in view.timeline("rate") if one[0] < inf):
        yield Judged(sum(period[0] <= one.start_s <= period[1] for one in view.main_calls))
        room = union([*free, *((at_s, at_s + 1 / rate) for at_s in passing)])
        unused = common(common(room, backlog), [period])
        for begin_s, _ in unused:
            unused_s = sum(b - a for a, b in common(unused, [(begin_s, begin_s + _RATE_S)]))
            if unused_s > _RATE_S / 2 + view.around.slack_s:
                text = f"a rate of {rate}/s was unused for {unused_s:.1f} of {_RATE_S:.0f} s"
                yield f"{text} from {begin_s:.1f}, beside a backlog and a worker with room"
                break


def _circumstances(view, job, begin_s, end_s):
    if overlap(view.around.splits, begin_s, end_s):
        yield "during a split"
    if view.first_start_s(job) == inf:
        yield "expired"
    if sum(life.was_killed and life.left_s < end_s for life in view.lives) > 1:
        yield "after two kills"
    due_s = view.history.publishes[job].due_s
    may_be_returned = any(one.was_killed and due_s <= one.left_s <= begin_s for one in view.lives)
    passing = (one.job for one in view.calls if begin_s <= one.start_s <= end_s)
    may_be_buffered = all(view.history.publishes[one].due_s <= begin_s for one in passing)
    if may_be_returned and may_be_buffered and view.members(begin_s) == view.members(end_s) == 1:
        yield "at a killed worker's only successor"
    if overlap(view.stalls, begin_s, end_s):
        yield "beside a frozen worker"
    if end_s - begin_s < _OVERTAKEN_S + MOVE_S and _keeps_moving(view, job, begin_s, end_s):
        yield "briefly, from buffer to buffer"
    yield from view.around.about(job)


def _keeps_moving(view, job, begin_s, end_s):
    """Tell whether a job was sent anew in every second of a period."""
    times = (at_s for life in view.lives for at_s in life.received_s.get(job.name, ()))
    moves = sorted(at_s for at_s in times if begin_s < at_s < end_s)
    return all(b - a < MOVE_S for a, b in pairwise([begin_s, *moves, end_s]))


class _KeptBySilent:
    """A worker keeps the events that it was about to start.

    A frozen one does so for twice its timeout at most, and a killed one for the reconnect grace.
    """

    def __init__(self, view):
        self._view = view
        self._jobs = defaultdict(set)

    def excuses(self, job, begin_s, end_s):
        for life in self._view.lives:
            if life.was_killed and self._was_announced(job, life, end_s):
                return True
            for stall in life.stalls:
                own = self._jobs[life, stall]
                called_s = self._view.history.publishes[job].called_s
                is_earlier = called_s <= stall[0]
                kept_s = stall[1]
                if life.plan.kind == "pull":  # It may miss the response to its open request.
                    is_earlier = called_s <= stall[0] + _PULL_S
                    kept_s = stall[0] + _PULL_S + self._view.program.ack_timeout_s
                is_bounded = end_s < stall[0] + 2 * life.plan.timeout_s + MOVE_S
                is_kept = (
                    is_earlier and is_bounded and overlap([(stall[0], kept_s)], begin_s, end_s)
                )
                if is_kept and len(own | {job}) <= self._announced(life, stall[0]):
                    own.add(job)
                    return True
                is_first = self._is_first_delivery(job, life, stall, end_s)
                if is_first and len(own | {job}) <= life.plan.concurrency:
                    own.add(job)
                    return True
                if self._is_sent_to_sole_member(job, stall, end_s):
                    return True
        return False

    def _was_announced(self, job, life: Life, end_s):
        """Tell whether the node has taken a job for one of the few that a killed worker was starting."""
        history = self._view.history
        publish = history.publishes[job]
        lost_s = life.left_s + RECONNECT_S
        is_logged = any(
            publish.message_id in line.ids or not line.is_complete
            for line in history.reasons
            if line.name == "worker_lost" and line.at_s > lost_s - MOVE_S
        )
        around = self._view.around  # A leader that changes meanwhile logs nothing.
        is_logged |= overlap(
            [*around.unsettled, *around.splits, *self._view.rewinds], life.left_s, lost_s
        )
        own = self._jobs[life, None]
        is_kept = is_logged and publish.called_s <= life.left_s < end_s < lost_s + MOVE_S
        if is_kept and len(own | {job}) <= self._announced(life, life.left_s):
            own.add(job)
            return True
        return False

    def _is_sent_to_sole_member(self, job, stall, end_s):
        """Tell whether a job of the second priority went to a frozen worker that had no rival.

        A sole member gets a whole buffer. On a cluster, the node that sent it may serve that worker
        no other topic, and so allows for this topic's longer ack timeout.
        """
        view = self._view
        sent_s = view.history.publishes[job].acked_s
        is_sole = stall[0] <= sent_s < stall[1] and view.members(sent_s) == 1
        is_kept = end_s < min(stall[1], sent_s + _SIDE_ACK_TIMEOUT_S) + MOVE_S
        return job.is_side and view.program.is_cluster and is_sole and is_kept

    def _is_first_delivery(self, job, life: Life, stall, end_s):
        """Tell whether a job may have gone to a frozen worker whose silence no node was watching.

        A node applies a topic's ack timeout only to members that have received its events.
        """
        view = self._view
        publish = view.history.publishes[job]
        timeout_s = _SIDE_ACK_TIMEOUT_S if job.is_side else view.program.ack_timeout_s
        due_s = max(publish.called_s, publish.due_s)
        lost_s = min([stall[1], due_s + timeout_s / 2, *life.evicted_s])
        return (
            stall[0] < due_s < stall[1]
            and not any(one.life is life and one.start_s <= stall[0] for one in view.main_calls)
            and lost_s <= view.first_start_s(job)
            and end_s < min(stall[1], due_s + timeout_s) + MOVE_S
        )

    def _announced(self, life: Life, time_s):
        """Return how many starts a worker may have announced just before it froze."""
        starts = [one.start_s for one in self._view.calls if one.life is life]
        recent = sum(time_s - _ANNOUNCED_S <= start_s <= time_s for start_s in starts)
        first = bisect_left(life.sent_s, time_s - 2 * self._view.program.latency_s - 0.001)
        is_asking = first < len(life.sent_s) and life.sent_s[first] <= time_s + 0.001
        is_child = not life.sent_s
        return (life.plan.concurrency + _ANNOUNCED * recent) * bool(recent or is_asking or is_child)


def no_overtaking(view):
    """No event waits while workers keep starting later ones of its partition (I34)."""
    if not view.group.has_workers:
        return
    yield _judged(view, _jobs(view))
    # A job that comes back goes to the front, but each slot may have been promised another.
    slots = sum(one.concurrency for one in view.group.consumers)
    allowed_s = _OVERTAKEN_S + view.around.slack_s
    firsts = [calls[0] for calls in view.by_job.values()]
    kept = _KeptBySilent(view)
    for wait in (one for one in _waits(view) if one.end_s - one.begin_s > allowed_s):
        # A group's only worker may have had the job in its own buffer until it crashed.
        crashed = view.crashed_holders(wait.job)
        starts = [
            call.start_s
            for call in firsts
            if wait.begin_s < call.start_s < wait.end_s and _is_later(view, wait, call)
            if not (call.life in crashed and view.members(call.start_s) == 1)
        ]
        if len(starts) > slots:
            first_s = _first_in_line_s(view, wait, firsts)
            starts = [start_s for start_s in starts if start_s >= first_s]
        late = [start_s for start_s in starts if start_s > starts[0] + allowed_s]
        if len(late) > slots and not kept.excuses(wait.job, late[0], late[-1]):
            yield _passed(view, wait.job, starts, "later")


def _first_in_line_s(view, wait, firsts):
    """Return when the last job started that was ahead of a waiting one in its partition.

    Until then, that one was being passed too, and is judged for it. Jobs that have been handed back
    wait in the queue with good reason, and may be passed once more when they are sent again.
    """
    ahead = (
        call.start_s
        for call in firsts
        if call.start_s < wait.end_s and view.precedes(call.job, wait.job)
        if excuses.is_together(call.job, wait.job, view.around.partitions_by(call.start_s))
    )
    return max(ahead, default=0)


def _is_later(view, wait, call):
    """Tell whether a call's job was behind a waiting one in the queue of their partition."""
    job = wait.job
    other = call.job
    if not view.precedes(job, other):
        return False
    if (
        view.group.mode in {"keyed", "fair"} and not job.is_side
    ):  # A key joins the queue again after each start.
        joined_s = [one.start_s for one in view.by_key[other.key] if one.start_s < call.start_s]
        if max([view.history.publishes[other].called_s, *joined_s]) < wait.begin_s + MOVE_S:
            return False
    # A Kafka producer that has not heard of a split chooses among the former partitions.
    partitions = view.around.partitions_by(call.start_s)
    return excuses.is_together(job, other, partitions) and not view.around.about(job, other)


def urgent_events_go_first(view):
    """No urgent event waits while workers keep starting less urgent ones (I34)."""
    program = view.program
    if not view.group.has_workers or len(program.topics_of(view.group)) == 1:
        return
    yield _judged(view, [job for job in _jobs(view) if not program.is_less_urgent(job)])
    passing = [one for one in view.calls if program.is_less_urgent(one.job)]
    kept = _KeptBySilent(view)
    for job, begin_s, end_s in (one for one in _waits(view) if not program.is_less_urgent(one.job)):
        since_s = begin_s + view.around.transit_s  # No worker can know of the job before.
        calls = [
            one
            for one in passing
            if since_s < one.start_s < end_s and _may_run(view, job, one.life)
        ]
        starts = [one.start_s for one in calls]
        if _pass_for_long(view, calls) and not kept.excuses(job, starts[0], starts[-1]):
            others = [one for one in calls if not _follows_long_job(view, one)]
            tags = [] if _pass_for_long(view, others) else ["only right after a long job"]
            yield *_passed(view, job, starts, "less urgent"), *tags


def _pass_for_long(view, calls):
    return calls and calls[-1].start_s - calls[0].start_s > _PASSED_S + view.around.slack_s


def _follows_long_job(view, call):
    """Tell whether a call is the one that took the slot of a long job that had just ended."""
    own = [one for one in view.calls if one.life is call.life]
    return any(
        call is next((one for one in own if one.start_s >= long.end_s), None)
        for long in own
        if long.end_s - long.start_s > _PASSED_S
        if long.end_s <= call.start_s <= long.end_s + view.around.transit_s
    )


def _passed(view, job, starts, what):
    text = f"{job.name} was passed by {len(starts)} {what} jobs"
    period = starts[0], starts[-1]
    return f"{text} from {period[0]:.1f} to {period[1]:.1f}", *_circumstances(view, job, *period)


def batches_stay_large(view):
    """A consumer of batches gets large ones while many events of different keys wait."""
    if "batches" not in view.group.kinds:
        return
    waits = [one for one in _waits(view) if one.end_s - one.begin_s > MOVE_S + view.around.slack_s]
    for life in view.lives:
        own = [one.start_s for one in view.calls if one.life is life]
        small = 0
        for start_s, batch in groupby(own):
            waiting = {one.job.key for one in waits if one.begin_s + BATCH_S < start_s < one.end_s}
            yield Judged(len(waiting) >= 50)
            small = small + 1 if len(waiting) >= 50 and len(list(batch)) < 10 else 0
            if small == 5:
                text = f"its batch at {start_s:.1f} was the fifth small one"
                yield f"{text}, beside {len(waiting)} waiting keys"


def stopped_handlers_are_told(view):
    """A handler learns of its stop within a second, or an HTTP worker at its next renewal (I36)."""
    around = view.around
    for call in view.calls:
        plan = call.life.plan
        if plan.kind in {"batches", "celery", "fetch"}:
            continue
        for stop in around.ledger.stops(call.job):
            begin_s = max(stop.returned_s, call.start_s)
            end_s = min(call.told_s, call.end_s, call.start_s + plan.limit_s)
            has_no_lease = (
                view.may_have_lost_lease(call)
                or overlap(view.rewinds, min(stop.called_s, call.start_s - 1), end_s)
                or around.ledger.possible_changes(call.job, end_s, "erase")
            )
            holes = union([*around.unsettled, *around.splits, *call.life.stalls])
            waits_s = [b - a for a, b in without(begin_s, end_s, holes)] if begin_s < end_s else []
            allowed_s = (RENEW_S if plan.kind == "pull" else 1) + 2 * around.transit_s
            yield Judged(not has_no_lease)
            if max(waits_s, default=0) > allowed_s + around.slack_s and not has_no_lease:
                yield f"{call.job.name} was stopped at {begin_s:.3f}, and not told until {end_s:.3f}"


#: These rules are about every first start in a group with workers.
ON_EVERY_START = (no_idle_capacity, no_overtaking)
RULES = (
    *ON_EVERY_START,
    urgent_events_go_first,
    rates_are_reached,
    batches_stay_large,
    stopped_handlers_are_told,
)
