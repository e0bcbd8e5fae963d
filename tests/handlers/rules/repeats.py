"""Each second start has a logged reason, which the program's faults justify (I41)."""

from itertools import pairwise
from math import inf

from tests.handlers.history import Judged
from tests.handlers.periods import overlap, widened
from tests.handlers.programs import OVER_HTTP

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
            ]
            if reason := next(filter(None, reasons), None):
                view.history.judged[REPEATS + reason] += 1
            else:
                text = f"{job.name} started at {earlier.start_s:.3f} and {later.start_s:.3f}"
                yield f"{text}; logged: {named + unnamed}, justified: {justified}"


def _logged(view, earlier, later):
    """Return the reasons in the lines that name a job, and in those that may stand for it."""
    message_id = view.history.publishes[earlier.job].message_id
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
    named = [one.name for one in lines if message_id in one.ids]
    return named, [one.name for one in lines if not one.is_complete]


def _justified(view, earlier, later):
    """Return the reasons that fit what has happened to a call and its worker."""
    life = earlier.life
    span = earlier.start_s, later.start_s
    has_left = life.left_s <= later.start_s
    is_dead = has_left and life.was_killed
    is_lost = view.may_have_lost_lease(earlier)
    was_frozen = is_lost and overlap(life.stalls, *span)
    is_unsettled = overlap([*view.around.unsettled, *view.around.splits], *span)
    is_given_up = life.plan.kind == "webhook" or earlier.has_commit_timed_out
    is_cut_short = is_dead and earlier.end_s == life.left_s
    is_overdue = earlier.end_s >= earlier.start_s + life.plan.timeout_s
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


RULES = (repeats_have_reasons,)
