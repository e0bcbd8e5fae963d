"""Which calls a group's handlers may start, and must: I3 to I8, I19, I20, I24, I27 and I30."""

from collections import Counter
from itertools import combinations, pairwise
from math import inf

from tests.handlers.history import Judged
from tests.handlers.periods import overlap, widened
from tests.handlers.programs import OVER_HTTP, TIMER_S, WORKERS

#: How much of a rate a key or a node can save up.
_BURST_S = 0.1
#: How long a change of a control may take to reach every node and buffer.
_SPREAD_S = 1.0
#: The nodes notice a wrong clock within this time. Until then, it can fire what it finds due.
_MEASURE_S = 2.0
#: A worker's default grace period.
_GRACE_S = 25.0


def every_job_is_done(view):
    """Each job has a successful call, or has rightly become a dead letter."""
    dead = {pair for one in view.history.read("dead letters") for pair in one.value}
    owed = view.around.ledger.owed_to(view.group)
    losses = view.around.ledger.lost_by_kills(view.group)
    for job in (one for one in view.history.publishes if one in owed):
        calls = view.by_job.get(job, ())
        yield Judged(1)
        if any(map(_may_have_succeeded, calls)):
            continue
        if (view.group.name, job.name) not in dead and (losses := losses - 1) < 0:
            moved = ["rescheduled"] * (job.after_s >= TIMER_S)
            yield f"{job.name} had no successful call", *view.around.about(job), *moved


def _may_have_succeeded(call):
    """A transaction that has timed out may still commit, and so may the ack of a stalled call."""
    was_stalled = overlap(call.life.stalls, call.start_s, call.end_s)
    return not call.has_failed or was_stalled or call.job.then == "transact"


def attempts_are_fair(view):
    """Only a job that is rejected, or keeps failing or killing its workers, is a dead letter."""
    for reading in view.history.read("dead letters"):
        yield Judged(sum(name == view.group.name for name, _ in reading.value))
        for job in view.history.publishes:
            if (view.group.name, job.name) not in reading.value:
                continue
            calls = [one for one in view.calls_with_copies if one.job == job]
            failures = sum(one.has_failed or view.may_have_lost_lease(one) for one in calls)
            if not (job.then == "reject" and calls) and failures < view.program.max_attempts:
                yield f"{job.name} is a dead letter after {failures} failed calls"


def never_early(view):
    wrong = view.history.periods_of("wrong_clock")
    excused = [(begin_s, begin_s + _MEASURE_S + view.around.slack_s) for begin_s, _ in wrong]
    for call in view.calls:
        due_s = view.history.publishes[call.job].due_s
        # An event that has fired early may start at any time after that.
        has_fired = overlap(excused, view.history.publishes[call.job].called_s, call.start_s)
        yield Judged(not has_fired)
        if call.start_s < due_s - 0.005 and not has_fired:
            yield f"{call.job.name} started at {call.start_s:.3f}, and was due at {due_s:.3f}"


def never_expired(view):
    """Kafka consumers get expired events too. Only Celery's workers know a task's expiry."""
    if "fetch" in view.group.kinds or (view.program.queue == "celery") != ("celery" in view.tags):
        return
    wrong = view.history.periods_of("wrong_clock") + view.around.overloads
    for call in view.calls:
        end_s = view.history.publishes[call.job].expires_s
        is_excused = overlap([*wrong, *call.life.stalls], end_s, call.start_s)
        yield Judged(end_s < inf and not is_excused)
        if call.start_s > end_s + 0.2 + view.around.transit_s and not is_excused:
            yield f"{call.job.name} started at {call.start_s:.3f}, and had expired at {end_s:.3f}"


def no_needless_repeat(view):
    if "fetch" in view.group.kinds:
        return
    # A Celery worker that stops, or meets a restore, sends again what it has acked and not started.
    # After a reset, such a task runs both as itself and as its copy.
    copies = sum(
        one.plan.concurrency * (len(view.around.restores) + (one.left_s < view.history.end_s))
        for one in view.lives
        if one.plan.acks_early
    )
    yield Judged(len(view.by_job))
    for job, calls in view.by_job.items():
        # After a reset, a dead letter that was retried runs both as itself and as its retry.
        is_doubled = job.then in {"reject", "crash"} and view.history.periods_of("retry_letters")
        for earlier, later in () if is_doubled and view.rewinds else pairwise(calls):
            is_rewound = overlap(_rewinds(view, earlier.life), earlier.start_s, later.start_s)
            if earlier.has_failed or is_rewound or view.may_have_lost_lease(earlier):
                continue
            if not overlap(view.resets, 0, earlier.start_s) or (copies := copies - 1) < 0:
                text = f"{job.name} started at {earlier.start_s:.3f} and {later.start_s:.3f}"
                steps = view.around.steps_during(earlier.start_s, later.start_s)
                yield text, *view.about(later), *steps


def _rewinds(view, life):
    """Return when a consumer may have started events whose leases a reset or a restore had ended."""
    is_told = life.plan.kind in {*WORKERS, "prefetch"} and not view.around.unsettled
    is_told &= not (view.program.is_cluster or view.program.is_real)
    return widened(view.rewinds, view.around.transit_s if is_told else _SPREAD_S)


def transactions_commit_once(view):
    for reading in () if view.rewinds else view.history.read("receipts"):
        for job, calls in view.by_job.items():
            count = reading.value[f"{view.group.name} {job.name}"]
            yield Judged(count > 0)
            if not any(one.has_committed for one in calls) <= count <= 1:
                yield f"the transaction of {job.name} took effect {count} times"


def cancels_hold(view):
    """Once a job is cancelled or erased, a group that has not started it never does."""
    if "fetch" in view.group.kinds:
        return  # A Kafka consumer counts as having started whatever has fired.
    ledger = view.around.ledger
    doubts = [*view.around.unsettled, *widened(view.stalls, 5), *widened(_kills(view), 5)]
    # After a split, as after any change of leader, a lease counts as started until it is reported.
    doubts += [(end_s, end_s + view.around.transit_s) for _, end_s in view.around.splits]
    for job, calls in view.by_job.items():
        first_s = calls[0].start_s
        for change in ledger.certain_changes(job, inf, "cancel", "erase"):
            said = f"{change.kind} of {job.name} said {change.outcome} at {change.returned_s:.3f}"
            is_late = change.returned_s + view.around.transit_s < first_s
            # A reset undoes a withdrawal that was not from all groups.
            is_late &= change.kind == "erase" or not overlap(view.resets, change.called_s, first_s)
            # All that a worker held when it crashed counts as started.
            is_late &= all(change.returned_s < one.left_s for one in view.crashed_holders(job))
            # An erased event counts as cancelled whoever had started it, and a reset forgets starts.
            is_forgotten = bool(ledger.possible_changes(job, change.returned_s, "erase"))
            is_forgotten |= overlap(view.rewinds, first_s, change.returned_s)
            is_forgotten &= first_s < change.returned_s + view.around.transit_s
            is_forgotten |= all(_is_unreported(view, call, change.returned_s) for call in calls)
            yield Judged(not is_forgotten)
            if (change.outcome == "cancelled" and not is_forgotten) or (
                is_late and not overlap(doubts, change.called_s, change.returned_s)
            ):
                yield f"the {said}, and it started at {first_s:.3f}", *view.about(calls[0])


def _is_unreported(view, call, at_s):
    """Tell whether a call's worker has been frozen since an outage that ended an ack timeout ago.

    The new leader then no longer counts that attempt as a start; see "Withdrawals" in the reference.
    """
    return any(
        call.start_s <= begin_s and frozen_s <= end_s
        for begin_s, end_s in view.around.outages
        for frozen_s, thawed_s in call.life.stalls
        if begin_s + view.program.ack_timeout_s <= at_s <= thawed_s
    )


def stops_hold(view):
    """Once its stop is acknowledged, a job neither starts, commits nor becomes a dead letter (I36)."""
    ledger = view.around.ledger
    dead = {pair for one in view.history.read("dead letters") for pair in one.value}
    for job, calls in () if "fetch" in view.group.kinds else view.by_job.items():
        for stop in () if ledger.may_be_stored_again(job) else ledger.stops(job):
            # A reset undoes a stop, and forgets the calls that run. A dead letter may be retried.
            if overlap(widened(view.rewinds, _SPREAD_S), calls[0].start_s, inf) or overlap(
                view.resets, stop.called_s, inf
            ):
                continue
            yield Judged(1)
            had_ended = all(
                one.end_s < stop.returned_s for one in calls if one.start_s < stop.returned_s
            )
            was_dead = had_ended and job.then in {"reject", "crash"}
            said = f"{job.name} was stopped at {stop.returned_s:.3f}"
            if (view.group.name, job.name) in dead and not had_ended:
                yield f"{said}, and is a dead letter"
            for call in calls:
                if call.has_committed and call.end_s > stop.returned_s:
                    yield f"{said}, and committed after {call.end_s:.3f}"
                is_retried = was_dead and view.history.periods_of("retry_letters")
                if _starts_after(view, call, stop) and not is_retried:
                    yield f"{said}, and started at {call.start_s:.3f}"


def _starts_after(view, call, stop):
    """An event can be on its way to a frozen process, or from one that pulls for its client."""
    delays = widened(call.life.stalls, _SPREAD_S)
    delays += view.around.unsettled if call.life.plan.kind in OVER_HTTP else []
    is_delayed = overlap(delays, stop.called_s, stop.returned_s)
    return call.start_s > stop.returned_s + view.around.transit_s and not is_delayed


def only_stopped_handlers_are_told(view):
    for call in (one for one in view.calls if one.told_s < inf):
        changes = view.around.ledger.possible_changes(call.job, call.told_s, "cancel")
        yield Judged(1)
        if not any(one.stops for one in changes):
            yield f"{call.job.name} was told to stop at {call.told_s:.3f}, and nobody had asked"


def revocations_hold(view):
    """Celery's workers start no task whose revocation is stored, also after a restart or a split."""
    for reading in view.history.read("revoke") if "celery" in view.group.kinds else ():
        since_s = reading.end_s + view.around.slack_s
        for job in reading.value:
            start_s = view.first_start_s(job)
            yield Judged(not overlap(view.around.restores, 0, start_s))
            if since_s < start_s < inf and not overlap(view.around.restores, 0, start_s):
                yield f"{job.name} was revoked at {reading.end_s:.3f}, and started at {start_s:.3f}"


def _kills(view):
    return [(life.left_s, life.left_s) for life in view.lives if life.was_killed]


def pauses_hold(view):
    lead_s = _SPREAD_S + view.around.transit_s
    yield Judged(len(view.limited("pause")))
    for call in view.calls if view.group.controls_priorities else view.main_calls:
        span = call.start_s - lead_s, call.start_s
        # A node that is cut off delivers as before, until it learns of the pause.
        if view.loosest("pause", *span) == 0 and not overlap(view.around.unsettled, *span):
            tag = "second priority" if call.job.is_side else "first priority"
            yield (
                f"{call.job.name} started at {call.start_s:.3f}, in a pause",
                tag,
                *view.about(call),
            )


def _held_until_s(view, call):
    """Return when a call stops counting for its key and its group."""
    if view.may_have_lost_lease(call) or overlap(view.rewinds, call.start_s - 1, call.end_s):
        return call.start_s
    if view.around.ledger.possible_changes(call.job, call.end_s, "erase"):
        return call.start_s
    plan = call.life.plan
    if plan.acks_early:
        return call.start_s
    if plan.kind == "webhook" and view.around.ledger.stops(call.job):
        return call.end_s - view.around.transit_s  # The endpoint notices the close a moment later.
    # A worker that was told to stop releases its events after its grace period, and then exits.
    ends_s = call.end_s, call.start_s + plan.limit_s, call.life.left_s + _GRACE_S
    return min(*ends_s, view.history.publishes[call.job].expires_s)


def key_order(view):
    """A key's events start in order: always in a keyed group, and in a fair one with one worker."""
    is_keyed = view.group.mode == "keyed"
    is_alone = len(view.lives) == 1 and view.group.kinds <= set(WORKERS)
    if not (is_keyed or (view.group.mode == "fair" and is_alone)):
        return
    excused = widened(view.rewinds, _SPREAD_S)
    excused += [] if is_keyed else [*view.around.unsettled, *widened(view.stalls, 1)]
    for calls in view.by_key.values():
        # A retried dead letter runs after its key's other events.
        judged = [one for one in calls if one.job.then not in {"reject", "crash"}]
        # The copies of revoked tasks are stored in any order.
        judged = [
            one for one in judged if not view.around.ledger.possible_changes(one.job, inf, "revoke")
        ]
        judged = [one for one in judged if is_keyed or one is view.by_job[one.job][0]]
        for earlier, later in pairwise(judged):
            is_early = is_keyed and later.start_s < _held_until_s(view, earlier)
            is_wrong = is_early or view.precedes(later.job, earlier.job)
            yield Judged(not overlap(excused, earlier.start_s, later.start_s))
            if is_wrong and not overlap(excused, earlier.start_s, later.start_s):
                text = f"{later.job.name} started at {later.start_s:.3f}, after {earlier.job.name}"
                yield text, *view.about(earlier), *view.about(later)


def _limit_for(view, control, call):
    """Return the limit that a call must keep. It may have been delivered before a new one was set."""
    since_s = view.history.publishes[call.job].called_s - _SPREAD_S
    return view.loosest(control, since_s, call.start_s)


def _overruns(view, control, calls):
    running = []
    for call in calls if view.limited(control) else ():
        running = [end_s for end_s in running if end_s > call.start_s]
        if len(running) >= _limit_for(view, control, call):
            yield len(running) + 1, call
        running.append(min(_held_until_s(view, call), _late_ack_s(view, call)))


def _late_ack_s(view, call):
    """Return from when the ack of an earlier call, which had lost its lease, can end this one's."""
    earlier = (one for one in view.by_job[call.job] if one.start_s < call.start_s)
    acked = (one for one in earlier if not (one.has_failed or one.life.was_killed))
    return min((one.end_s for one in acked if view.may_have_lost_lease(one)), default=inf)


def key_concurrency(view):
    yield Judged(sum(_limit_for(view, "key_concurrency", one) < inf for one in view.main_calls))
    for key, calls in view.by_key.items():
        for count, call in _overruns(view, "key_concurrency", calls):
            yield f"{key} had {count} calls at {call.start_s:.3f}", *view.about(call)


def group_concurrency(view):
    yield Judged(sum(_limit_for(view, "concurrency", one) < inf for one in view.main_calls))
    for count, call in _overruns(view, "concurrency", view.main_calls):
        if not overlap(view.around.unsettled, call.start_s, call.start_s):
            yield f"{count} calls ran at {call.start_s:.3f}", *view.about(call)


def key_rate(view):
    """Other consumers are charged when an event is sent, and not when it starts."""
    if not view.limited("key_rate"):
        return
    transit_s = view.around.transit_s
    crashes = widened(view.around.outages, 15) + view.rewinds
    for key, own in view.by_key.items():
        calls = [one for one in own if _is_charged_at_start(one)]
        calls = [one for one in calls if _limit_for(view, "key_rate", one) < inf]
        yield Judged(len(calls))
        for (first, early), (last, late) in combinations(enumerate(calls), 2):
            span = early.start_s, late.start_s
            # A call can be charged just before a stall, and start just after it.
            if overlap(early.life.stalls, early.start_s - transit_s, early.start_s):
                continue
            in_force = late.start_s if last == first + 1 else early.start_s
            rate = view.loosest("key_rate", in_force - transit_s, late.start_s)
            is_fast = last - first > rate * (span[1] - span[0] + _BURST_S + transit_s)
            # A rate starts afresh after a crash, a restore or a reset.
            if is_fast and not overlap(crashes, *span) and view.loosest("key_rate", *span) < inf:
                text = f"{key} had {last - first + 1} starts from {span[0]:.3f} to {span[1]:.3f}"
                yield f"{text}, at {rate}/s", *view.around.about(late.job)
                break


def _is_charged_at_start(call):
    return call.life.plan.kind in {*WORKERS, "celery", "django"}


def group_rate(view):
    if not view.limited("rate") or "batches" in view.group.kinds:
        return
    nodes = sum(view.program.machines)
    # Each node can add a burst, and each worker one event for every call that it may make.
    slots = sum(one.concurrency for one in view.group.consumers)
    slots *= 5 if "celery" in view.group.kinds else 1 + view.program.has_priorities
    calls = [one for one in view.main_calls if _limit_for(view, "rate", one) < inf]
    yield Judged(len(calls))
    for (first, early), (last, late) in combinations(enumerate(calls), 2):
        span = early.start_s, late.start_s
        rate = view.loosest("rate", *span)
        burst = (1 + nodes) * (1 + rate * _BURST_S) + nodes * slots
        is_fast = last - first > rate * (span[1] - span[0] + view.around.slack_s) + burst
        if is_fast and not overlap(view.around.unsettled, *span):
            text = f"{last - first + 1} starts from {span[0]:.3f} to {span[1]:.3f}, at {rate}/s"
            yield text, *view.about(late)
            return


def keys_take_turns(view):
    """A new key's event waits for a few of any other key's, once it is clear that it must wait."""
    if view.group.mode != "fair" or not view.group.kinds <= set(WORKERS):
        return
    program = view.program
    slots = sum(one.concurrency * (1 + program.has_priorities) for one in view.group.consumers)
    excused = [*view.around.unsettled, *widened([*view.stalls, *_kills(view), *view.rewinds], 5)]
    excused += view.around.split_pauses
    for job, publish in view.history.publishes.items():
        start_s = view.first_start_s(job)
        if (
            job.key.startswith("new")
            and start_s < inf
            and not overlap(excused, publish.acked_s, start_s)
        ):
            since_s = publish.acked_s + 0.3 + view.around.slack_s
            others = [one.job.key for one in view.main_calls if since_s < one.start_s < start_s]
            counts = Counter(others)
            # Turns are per partition. While each key of the job's partition takes its one turn, a
            # key of another partition may take one too.
            partitions = view.around.partitions_by(start_s)
            most = 2 + slots * (sum(program.machines) + partitions)
            ahead = len(counts) - 1 if partitions > 1 else 0
            yield Judged(1)
            for key, count in counts.items():
                if count > most + ahead:
                    yield f"{job.name} waited from {publish.acked_s:.3f} for {count} jobs of {key}"


RULES = (
    every_job_is_done,
    attempts_are_fair,
    never_early,
    never_expired,
    no_needless_repeat,
    transactions_commit_once,
    cancels_hold,
    stops_hold,
    only_stopped_handlers_are_told,
    revocations_hold,
    pauses_hold,
    key_order,
    key_concurrency,
    group_concurrency,
    key_rate,
    group_rate,
    keys_take_turns,
)
