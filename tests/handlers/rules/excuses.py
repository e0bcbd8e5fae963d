"""When an event may rightly wait, and when a worker may rightly leave a slot empty.

An *excuse* is a period in which the judge cannot tell whether an event could have started. Its starts
do not count as judged. A limit or a key is no excuse: the judge knows when those let an event start.
"""

from collections import defaultdict
from functools import lru_cache
from math import inf

from chronosdb.wire import partition_for
from tests.handlers.periods import at_least, overlap, union, widened, without
from tests.handlers.programs import OVER_HTTP, TIMER_S
from tests.handlers.rules.conditions import GRACE_S, RECONNECT_S
from tests.handlers.rules.failovers import BACKOFF_S, TAKEOVER_S, failovers, gone

#: How long an event may wait in the wrong place before it moves to a free worker.
MOVE_S = 1.0
#: A webhook calls at least this often after a timeout, and so many answers restore its concurrency.
_PROBE_S = 30.0
_ANSWERS = 60
#: How long a killed worker keeps the events that it has not announced.
_BUFFERED_S = 0.5
_MOVED_S = 1.5
#: An isolated event runs alone for at least this long.
_ALONE_S = 5.0


# ---- excuses ---------------------------------------------------------------------------------


def excused(view, job):
    """Return the periods in which a job may stand still, for reasons that the judge cannot see."""
    # A job that has started before a silent worker lost its events was not one of them.
    is_held = view.group.mode == "ordered" or view.limited("concurrency")
    start_s = inf if is_held else view.first_start_s(job)
    silences = [(a, b) for a, b, lost_s in _silences(view) if lost_s <= start_s]
    return [*_standstills(view), *_recoveries(view, job, start_s), *silences]


@lru_cache(maxsize=1)
def _standstills(view):
    """Return the periods in which the whole group may stand still."""
    found = [*widened(view.resets, MOVE_S), *view.around.split_pauses, *view.around.strains]
    for life in (one for one in view.lives if one.was_killed):
        found.append((life.left_s, life.left_s + MOVE_S))
        # A split changes the leader, which waits for the reports of those it has not missed.
        missed = life.left_s, _missed_s(view, life) + MOVE_S * (1 + (life.plan.kind in OVER_HTTP))
        met = [one for one in view.around.splits if overlap([one], *missed)]
        found += [(begin_s, end_s + GRACE_S + MOVE_S) for begin_s, end_s in met]
    for timeout_s, answers in _timeouts(view):
        found.append((timeout_s, min([timeout_s + _PROBE_S, *(one.start_s for one in answers)])))
    return union(found)


def _is_simple(view):
    return not (view.program.is_cluster or view.program.is_real)


def _queue_of(view, job):
    return job.is_side, _partition(job.key, view.around.partitions_by(inf))


def _recoveries(view, job, start_s):
    """Return when a job's leader was away or changing.

    A single node has no failover, and has recovered once a job of the partition starts. But a job
    that it may have sent waits out the grace period, unless every worker reports what it holds.
    """
    if not _is_simple(view):
        return failovers(view, job, start_s) if view.history.terms else view.around.unsettled
    absent = [*view.stalls, *gone(view)]
    found = []
    for begin_s, end_s in [*view.around.outages, *view.around.restores]:
        until_s = end_s + BACKOFF_S + GRACE_S
        is_mute = view.group.kinds & set(OVER_HTTP) or overlap(absent, begin_s, until_s)
        if not (is_mute and view.history.publishes[job].called_s < end_s):
            until_s = min(until_s, _next_start_s(view, _queue_of(view, job), end_s))
        found.append((begin_s, until_s))
    return found


@lru_cache(maxsize=256)
def _next_start_s(view, queue, after_s):
    later = (one for one in view.calls if one.start_s > after_s)
    return next((one.start_s for one in later if _queue_of(view, one.job) == queue), inf)


@lru_cache(maxsize=1)
def _silences(view):
    """Return when each frozen or dead worker may keep events, and when it loses them at the earliest."""
    timeout_s = view.program.ack_timeout_s
    changes = [*view.rewinds, *view.around.unsettled, *view.around.split_pauses]
    found = []
    for life in view.lives:
        if life.was_killed and life.plan.kind in OVER_HTTP:  # It has no connection that could tell.
            cuts = [a for a, b in changes if b >= life.left_s]
            lost_s = min([life.left_s + timeout_s / 2, *cuts])
            found.append((life.left_s, life.left_s + timeout_s + 2.5, lost_s))
        for begin_s, end_s in life.stalls:
            cuts = [life.left_s, *life.evicted_s, *(a for a, b in changes if b >= begin_s)]
            lost_s = min(end_s, begin_s + timeout_s / 2, *cuts)
            found.append((begin_s, min(end_s, begin_s + 2 * timeout_s), lost_s))
    return found


def _timeouts(view):
    """Yield when a webhook's call has timed out, with the later calls that were answered.

    Only that makes the node slow down. The endpoint's status 500 is an answer.
    """
    timeout_s = view.group.consumers[0].timeout_s - 0.001
    calls = view.calls if "webhook" in view.group.kinds else []
    answered = [one for one in calls if one.end_s - one.start_s < timeout_s]
    for at_s in (one.start_s + timeout_s for one in calls if one.end_s - one.start_s >= timeout_s):
        yield at_s, [one for one in answered if one.start_s > at_s]


# ---- limits and order ------------------------------------------------------------------------


@lru_cache(maxsize=2)
def limit_is_reached(view, is_side):
    """Return when a pause or a limit of the group let no event of one priority start."""
    if is_side and not view.group.controls_priorities:
        return []
    calls = [one for one in view.calls if one.job.is_side == is_side]
    found = view.limited("pause")
    # A call that takes no time still counts until its ack has reached the node.
    transit_s = view.around.transit_s
    running = [(one.start_s, max(_freed_s(view, one), one.start_s + transit_s)) for one in calls]
    for limit, *period in view.timeline("concurrency"):
        reached = at_least(limit, running) if limit < inf else []
        # The leases of a partition that is split count twice, until its next leader has them.
        reached += [(a, b + _MOVED_S) for a, b in view.around.split_pauses if limit < inf]
        found += [(max(a, period[0]), min(b, period[1])) for a, b in reached]
    for rate, begin_s, end_s in view.timeline("rate"):
        if rate < inf and sum(view.program.machines) > 1:
            takeovers = widened(view.around.split_pauses, TAKEOVER_S)
            found += [(max(a, begin_s), min(b, end_s)) for a, b in takeovers]
        next_s = -inf
        for call in (one for one in calls if rate < inf and begin_s <= one.start_s <= end_s):
            next_s = max(next_s, call.start_s) + 1 / rate
            found.append((call.start_s, min(next_s, end_s)))
    return union([(begin_s, end_s) for begin_s, end_s in found if begin_s < end_s])


def waits_for_others(view, job, until_s):
    """Return the periods before `until_s` in which a job had to wait for its key or partition."""
    if job.is_side or view.group.mode == "shared":
        return []
    mates = _lines(view)[_line_of(view, job)]
    limit = view.tightest("key_concurrency", 0, until_s) if view.group.mode == "fair" else 1
    earlier = [call for one in mates for call in view.by_job.get(one, ()) if call.start_s < until_s]
    rate = view.tightest("key_rate", 0, until_s)
    found = [(0, max(one.start_s for one in earlier) + 1 / rate)] if earlier else []
    if view.group.mode == "ordered":
        found.append((0, _reassigned_s(view, view.first_start_s(job))))
    # An earlier job that has expired or was cancelled in the end was the one that waited.
    for other in (one for one in mates if view.first_start_s(one) > until_s):
        if other is not job and not view.precedes(job, other):
            publish = view.history.publishes[other]
            found.append((publish.called_s, min(publish.expires_s, _cancelled_s(view, other))))
    if limit < inf:
        found += at_least(limit, [(one.start_s, _freed_s(view, one)) for one in earlier])
    else:  # A key gets no turn while a new leader withholds one of its events.
        for call in (one for one in earlier if one.life.was_killed and one.has_failed):
            found += _recoveries(view, call.job, _freed_s(view, call))
    return found


def _reassigned_s(view, by_s):
    """Return when an ordered group's partitions last changed workers. A job's worker is known since."""
    changes = [at_s for life in view.lives for at_s in (life.joined_s, life.left_s)]
    changes += [one.end_s for one in view.calls if one.end_s > one.life.left_s]
    changes += [end_s for _, end_s in [*view.stalls, *view.around.splits]]
    changes += [min(end_s, by_s) for begin_s, end_s in view.around.outages if begin_s <= by_s]
    return max((at_s for at_s in changes if at_s <= by_s), default=0)


def _line_of(view, job):
    """Return what orders a job. The partitions of a split are parts of the first ones."""
    return _partition(job.key, view.program.partitions) if view.group.mode == "ordered" else job.key


@lru_cache(maxsize=1)
def _lines(view):
    lines = defaultdict(list)
    for job in (one for one in view.history.publishes if not one.is_side):
        lines[_line_of(view, job)].append(job)
    return lines


@lru_cache(maxsize=4096)
def _partition(key, count):
    return partition_for(key.encode(), b"", count)


def is_together(job, other, partitions):
    return _partition(job.key, partitions) == _partition(other.key, partitions)


def _cancelled_s(view, job):
    if job.after_s >= TIMER_S and view.first_start_s(job) == inf:
        return view.history.publishes[job].called_s
    changes = view.around.ledger.possible_changes(job, inf, "cancel", "erase", "revoke")
    return max((one.returned_s for one in changes), default=inf)


@lru_cache(maxsize=4096)
def _freed_s(view, call):
    """Return when a call stops counting for its key and its group at the latest."""
    if call.has_failed or view.may_have_lost_lease(call):
        later = [one.start_s for one in view.by_job[call.job] if one.start_s > call.start_s]
        return min(later, default=inf)
    unsent = [end_s for begin_s, end_s in call.life.stalls if begin_s <= view.reported_s(call)]
    return max([call.end_s, *unsent])


# ---- free slots ------------------------------------------------------------------------------


@lru_cache(maxsize=16)
def free_periods(view, life):
    """Return when a worker had a free slot."""
    own = [one for one in view.calls if one.life is life]
    running = [(one.start_s, one.end_s) for one in own]
    holes = [*at_least(life.plan.concurrency, running), *life.stalls, *_isolating(view, own)]
    if _is_simple(view):
        away = [*view.around.outages, *view.around.restores]
        # A worker that was frozen when the node returned has yet to reconnect.
        away += [stall for stall in life.stalls if any(stall[0] < b < stall[1] for _, b in away)]
        holes += widened(away, BACKOFF_S)
    holes += [_in_vain(view)[life]] if life in _in_vain(view) else []
    holes += _passed_on(view)[life]
    if life.plan.kind == "pull" and view.history.terms:  # It pulls only after a leader has its ack.
        for call in own:
            breaks = failovers(view, call.job, -inf)
            holes += [(call.end_s, b) for a, b in breaks if a <= call.end_s < b]
    for timeout_s, answers in _timeouts(view):
        until_s = answers[_ANSWERS].end_s if len(answers) > _ANSWERS else inf
        holes += [(max(a, timeout_s), b) for a, b in running if timeout_s < b and a < until_s]
    return without(life.joined_s, min(life.left_s, view.history.end_s), union(holes))


def _crashes(view, call):
    """Return the earlier calls of the same job whose workers were killed."""
    earlier = (one for one in view.by_job[call.job] if one.life.left_s <= call.start_s)
    return [one for one in earlier if one.life.was_killed]


def _isolating(view, calls):
    """Yield when a worker ran a job alone, to learn whether that has killed other workers (I19).

    That takes twice as long as the job ran in those workers, as far as the node knows, and 5 s.
    """
    previous_s = 0.0
    for call in calls:
        crashes = _crashes(view, call)
        # For the first crash, it is enough that the job was in the worker's buffer.
        kills = sum(life.was_killed and life.left_s <= call.start_s for life in view.lives)
        # To the node, an eviction during the job is a crash too.
        kills += any(
            one.start_s < at_s < one.end_s for one in crashes for at_s in one.life.evicted_s
        )
        if crashes and kills > 1 and not _is_one_too_many(view, call):
            longest_s = max(_crashed_s(view, one.life) - one.start_s for one in crashes)
            since_s = max(previous_s, _may_drain_s(calls, crashes[-1].life.left_s))
            previous_s = min(call.end_s, call.start_s + 2 * longest_s + _ALONE_S)
            yield min(since_s, call.start_s), previous_s


def _may_drain_s(calls, crash_s):
    """Return from when a worker may start nothing, to become empty for a job that crashed another.

    It cannot be empty before the calls that it was running have ended, so until then it must work.
    """
    return max([crash_s, *(one.end_s for one in calls if one.start_s < crash_s + _BUFFERED_S)])


def _is_one_too_many(view, call):
    """Tell whether half of the group's workers were running a job alone as a call started."""
    if view.program.is_cluster or view.around.unsettled or view.around.splits or view.rewinds:
        return False  # Each node has its half, and a new leader forgets crashes.
    at_s = call.start_s
    alone = {
        one.life
        for one in view.calls[: view.calls.index(call)]
        if one.life is not call.life and at_s < min(one.end_s, one.life.left_s)
        if at_s < one.start_s + _ALONE_S and len(_crashes(view, one)) > 1
    }
    # The node chose the worker at some time after it had missed the last one that ran the job.
    since_s = _crashes(view, call)[-1].life.left_s + _BUFFERED_S / 2
    count = sum(one.joined_s < at_s + MOVE_S and since_s < one.left_s for one in view.lives)
    return len(alone) >= max(1, count // 2)


@lru_cache(maxsize=1)
def _in_vain(view):
    """Return when each worker waited for its last calls to end to run a job alone, but left before.

    Each such worker needs an isolated job of its own, and they are at most half of the group.
    """
    periods = {}
    for life in sorted(view.lives, key=lambda one: one.left_s):
        own = [one for one in view.calls if one.life is life]
        begins = [one.start_s for one in own if one.start_s < life.left_s <= one.end_s]
        if begins and (isolated := sorted(_isolated_since(view, life.left_s))):
            begin_s = max(_may_drain_s(own, isolated[0]), min(begins))
            others = sum(begin_s < end_s for _, end_s in periods.values())
            most = max(1, *(view.members(at_s) // 2 for at_s in (begin_s, life.left_s)))
            if begin_s < life.left_s and others < min(len(isolated), most):
                periods[life] = begin_s, life.left_s
    return periods


@lru_cache(maxsize=1)
def _passed_on(view):
    """Return when each worker waited to run a job alone, until another was empty and ran it.

    Each job excuses one worker, and only while the one that ran it was still starting others.
    """
    periods = defaultdict(list)
    for call in view.calls:
        if len(crashes := _crashes(view, call)) < 2:
            continue
        earlier = [one for one in view.calls if one.start_s < call.start_s]
        last_s = {one.life: one.start_s for one in earlier}
        busy = [one.life for one in earlier if call.start_s < min(one.end_s, one.life.left_s)]
        life = min(busy, key=last_s.get, default=call.life)
        if last_s.get(life, inf) < last_s.get(call.life, -inf):
            own = [one for one in earlier if one.life is life]
            begin_s = max(last_s[life], _may_drain_s(own, crashes[-1].life.left_s))
            periods[life].append((min(begin_s, call.start_s), call.start_s))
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


def _missed_s(view, life):
    """Return when the node gives a killed worker up."""
    return max(
        _crashed_s(view, life), life.left_s + RECONNECT_S * (life.plan.kind not in OVER_HTTP)
    )


def _crashed_s(view, life):
    """Return when the node takes a killed worker to have crashed, at the latest."""
    return life.left_s + (
        view.program.ack_timeout_s if life.plan.kind in OVER_HTTP else _BUFFERED_S
    )
