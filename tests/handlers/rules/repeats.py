"""Each second start has a logged reason, which the program's faults justify, and the reverse (I41)."""

from itertools import pairwise
from math import inf

from tests.handlers.history import Judged
from tests.handlers.periods import overlap, widened
from tests.handlers.programs import FRAMEWORKS, OVER_HTTP

#: In `History.judged`: the prefix of the number of repeats for each reason.
REPEATS = "repeats: "
#: A line may wait for this long, and one that says what was left out for this long.
_LINE_S = 2.0
_SUMMARY_S = 12.0


def repeats_have_reasons(view):
    for job, calls in () if "fetch" in view.group.kinds else view.by_job.items():
        for earlier, later in pairwise(calls):
            yield Judged(1)
            named, unnamed = _logged(view, earlier, later)
            justified = _justified(view, earlier, later)
            reasons = [
                *(name for name in named if name in justified),
                _request(view, earlier, later),
                *(f"{name} without an id" for name in unnamed if name in justified),
                "nacked before a kill" if _may_lose_its_line(view, earlier) else None,
            ]
            if reason := next(filter(None, reasons), None):
                view.history.judged[REPEATS + reason] += 1
            else:
                text = f"{job.name} started at {earlier.start_s:.3f} and {later.start_s:.3f}"
                text += f"; logged: {named + unnamed}, justified: {justified}"
                yield text


def reported_repeats_are_real(view):
    """A job that a node names had started, and starts again unless something has ended it first."""
    jobs = {one.message_id: job for job, one in view.history.publishes.items()}
    for line in view.history.reasons:
        if not line.is_certain or line.group != view.group.name:
            continue
        for job in filter(None, map(jobs.get, sorted(line.ids))):
            yield Judged(1)
            calls = view.by_job.get(job, [])
            may_seem_started = _may_seem_started(view, job, line)
            # The next start can precede the line.
            until_s = line.at_s - (_LINE_S if may_seem_started else 0)
            if started := [one for one in calls if one.start_s <= until_s]:
                if len(calls) == 1 and not _may_end_first(view, started[0]):
                    yield f"{job.name} ran only once, but {line.name} was logged at {line.at_s:.3f}"
            elif not may_seem_started:
                yield f"{job.name} had not started when {line.name} was logged at {line.at_s:.3f}"


def _may_end_first(view, call):
    """Tell whether a job may have ended between the end of its lease and its next start."""
    job = call.job
    is_withheld = job.expires_s is not None or view.around.ledger.may_be_withheld(job)
    is_late_ack = not call.has_failed and view.may_have_lost_lease(call)
    # A reset names the running jobs, which an erasure or the end of the program can overtake.
    return is_withheld or is_late_ack or bool(view.rewinds)


def _may_seem_started(view, job, line):
    """Tell whether the node cannot know that an event had only waited in a consumer's buffer."""
    span = view.history.publishes[job].called_s, line.at_s
    if line.name == "reset":
        return overlap(view.resets, *span)
    # A node goes on delivering to a killed worker until its connection has closed.
    since_s = span[0] - view.around.transit_s
    is_lost = any(
        (life.was_killed and since_s <= life.left_s <= span[1]) or overlap(life.stalls, *span)
        for life in view.lives
    )
    is_unsettled = overlap([*view.around.unsettled, *view.around.splits], *span)
    return is_unsettled or (is_lost and line.name not in {"nacked", "interrupted"})


def outcomes_are_true(view):
    """A finished job's story has its ending and its result, and a history has its last attempt."""
    for reading in view.history.read("outcomes"):
        job, outcomes = reading.value
        outcome = outcomes.get(view.group.name)
        calls = view.by_job.get(job, [])
        if outcome is None or outcome.state != "acked" or not calls or view.rewinds:
            continue
        last = calls[-1]
        if last.has_failed or last.told_s < inf or last.life.was_killed:
            continue
        if view.around.outages and last.life.left_s < inf:
            continue
        yield Judged(1)
        fails = last.life.plan.kind in FRAMEWORKS and job.then == "fail"
        if outcome.status != ("failed" if fails else "succeeded"):
            yield f"{job.name} has ended as {outcome.status}"
        if view.program.has_history and not outcome.attempts and not view.around.outages:
            yield f"{job.name} has no attempts"
        if last.has_committed and len(calls) == 1 and outcome.result != job.name:
            yield f"{job.name} has the result {outcome.result!r}"


def success_follows_the_work(view):
    """A wait says that a job has succeeded only after a handler has finished it (I45)."""
    for reading in view.history.read("ends"):
        job, outcomes = reading.value
        outcome = outcomes.get(view.group.name)
        if outcome is None:
            continue
        yield Judged(1)
        is_done = any(one.end_s <= reading.end_s for one in view.by_job.get(job, []))
        if outcome.status == "succeeded" and not is_done:
            yield f"{job.name} had succeeded at {reading.end_s:.3f}, before any handler had ended"


def _logged(view, earlier, later):
    """Return the reasons in the lines that name a job, and in those that may stand for it."""
    # A frozen process prints its line when it runs again, and a node needs its disk for the ids.
    delays = widened([*earlier.life.stalls, *view.around.outages], _LINE_S, _LINE_S)
    until_s = max([later.start_s, *(b for a, b in delays if a <= later.start_s)])
    until_s += view.around.slack_s
    lines = [
        one
        for one in view.history.reasons
        if one.group in {view.group.name, None}
        if earlier.start_s <= one.at_s <= until_s + (_LINE_S if one.group else _SUMMARY_S)
    ]
    named = [one.name for one in lines if _may_name(view, one, earlier.job)]
    return named, [one.name for one in lines if not one.is_complete]


def _may_lose_its_line(view, call):
    """Tell whether a real process was killed while the line for a failed call could still wait."""
    kills = view.history.periods_of("kill", "stay_away", "replace_machine")
    is_soon = any(0 <= at_s - call.end_s < _LINE_S for at_s, _ in kills)
    return view.program.is_real and call.has_failed and is_soon


def _may_name(view, line, job):
    """Django chooses its tasks' ids, and the producer returns none for a batch that has failed."""
    publishes = view.history.publishes
    if publishes[job].via == "django" and publishes[job].acked_s == inf:
        return bool(line.ids - {one.message_id for one in publishes.values()})
    return publishes[job].message_id in line.ids


def _justified(view, earlier, later):
    """Return the reasons that fit what has happened to a call and its worker."""
    life = earlier.life
    span = earlier.start_s, later.start_s
    has_left = life.left_s <= later.start_s
    is_dead = has_left and life.was_killed
    is_lost = view.may_have_lost_lease(earlier)
    was_frozen = is_lost and overlap(life.stalls, *span)
    is_unsettled = overlap([*view.around.unsettled, *view.around.splits], *span)
    is_given_up = life.plan.kind == "webhook"
    is_cut_short = is_dead and earlier.end_s == life.left_s
    is_overdue = earlier.end_s >= earlier.start_s + life.plan.limit_s
    fits = {
        "nacked": earlier.has_failed and (is_overdue or not is_cut_short),
        "interrupted": has_left or (is_given_up and is_unsettled),
        "worker_lost": is_dead or (is_lost and (is_unsettled or was_frozen)),
        "silent": was_frozen,
        "evicted": any(at_s <= later.start_s for at_s in life.evicted_s),
        "timed_out": is_lost and (life.plan.kind in OVER_HTTP or was_frozen or is_unsettled),
        "unreported": is_unsettled and (is_lost or has_left),
        "lease_lost": is_lost,
        "reset": overlap(view.resets, *span),
    }
    return [name for name, does_fit in fits.items() if does_fit]


def _request(view, earlier, later):
    """Return the operator's step that has asked for a job to run again, if there is one."""
    since_s = earlier.start_s - 1
    is_retried = earlier.job.then in {"reject", "crash"} and view.history.periods_of(
        "retry_letters"
    )
    # After a rewind, a retried dead letter or a Celery task runs both as itself and as its copy.
    if (is_retried or earlier.life.plan.acks_early) and view.rewinds:
        since_s = -inf
    requests = {
        "asked for by a reset": view.resets,
        "asked for by a restore": view.around.restores,
        "asked for by a retry of dead letters": is_retried or (),
    }
    return next(
        (name for name, at in requests.items() if overlap(at, since_s, later.start_s)), None
    )


RULES = (
    repeats_have_reasons,
    reported_repeats_are_real,
    outcomes_are_true,
    success_follows_the_work,
)
