"""Compares a Celery program's outcome with the same program's on Redis."""

from collections import Counter
from math import inf

from tests.handlers.history import Finding
from tests.handlers.ledger import Ledger
from tests.handlers.periods import overlap, widened

#: A task has been passed over if one that was sent after it has started this much earlier.
_PASSED_S = 4.0
#: By outcome: the factor and the amount by which ours may exceed Redis's, because of chance alone.
_NOISE = {
    "tasks that never started": (1, 0),
    "tasks that started early": (1, 0),
    "tasks that started twice": (1, 0),
    "tasks that were passed over": (1.5, 8),
    "tasks that started after their revocation": (2, 25),
    "seconds for a ping": (2, 3),
    "seconds of the longest wait": (1.5, 8),
}


def outcomes(program, history, timed=()):
    """Return the figures of `_NOISE`. A higher one is worse.

    The waits of the jobs in `timed` count even if they have met a fault.
    """
    publishes = history.publishes
    firsts = _first_starts(history)
    # On any broker, a task runs again if its worker ends before its ack. Redis takes an hour for it.
    counts = Counter(one.job for one in history.calls if one.life.left_s >= history.end_s)
    owed = Ledger(program, history).owed_to(program.groups[0])
    killed = sum(life.plan.concurrency for life in history.lives if life.was_killed)
    faults = _faults(history)
    pings = [one[1:3] for one in history.read("ping")]
    revokes = [one for one in history.read("revoke") if not overlap(faults, *one[1:3])]
    revoked = [(job, one.begin_s) for one in revokes for job in one.value]
    timed = {*_calm_jobs(program, history), *timed} & firsts.keys()
    waits = [(_ready_s(publishes[job]), firsts[job]) for job in timed]
    return {
        "tasks that never started": max(0, len(owed - firsts.keys()) - killed),
        "tasks that started early": sum(firsts[job] < publishes[job].due_s for job in firsts),
        "tasks that started twice": sum(count > 1 for count in counts.values()),
        "tasks that were passed over": _passed_over(program, publishes, firsts, faults),
        "tasks that started after their revocation": sum(
            time_s < firsts.get(job, -inf) for job, time_s in revoked
        ),
        "seconds for a ping": _longest(pings, faults),
        "seconds of the longest wait": _longest(waits, []),
    }


def _first_starts(history):
    firsts = {}
    for call in sorted(history.calls, key=lambda call: call.start_s):
        firsts.setdefault(call.job, call.start_s)
    return firsts


def _faults(history):
    """Return the periods that are not compared: brokers and workers take different times to start."""
    faults = history.periods_of("restart", "kill", "kill_consumer", "deploy", "freeze_consumer")
    return widened([*faults, *(one[1:3] for one in history.read("overload"))], 5)


def _calm_jobs(program, history):
    """Return the jobs whose waits have met no fault."""
    firsts = _first_starts(history)
    faults = _faults(history)
    return {
        job
        for job in Ledger(program, history).owed_to(program.groups[0]) & firsts.keys()
        if not overlap(faults, _ready_s(history.publishes[job]), firsts[job])
    }


def _ready_s(publish):
    return max(publish.acked_s, publish.due_s)


def _longest(periods, faults):
    return max(
        (end - begin for begin, end in periods if not overlap(faults, begin, end)), default=0
    )


def _passed_over(program, publishes, firsts, faults):
    """Count them within each priority. A fair queue, or one of several partitions, has no one order."""
    if program.groups[0].mode == "fair" or program.partitions > 1:
        return 0
    count = 0
    earliest_s = {False: inf, True: inf}
    due = [job for job in firsts if not job.after_s]
    for job in sorted(due, key=lambda job: (publishes[job].called_s, publishes[job].index))[::-1]:
        is_calm = not overlap(faults, publishes[job].called_s, firsts[job])
        count += is_calm and firsts[job] > earliest_s[job.is_side] + _PASSED_S
        earliest_s[job.is_side] = min(earliest_s[job.is_side], firsts[job])
    return count


def compare(program, history, on_redis):
    """Return the outcomes that are worse than on Redis."""
    findings = [
        one._replace(rule="twin_runs") for one in on_redis.findings if one.rule == "programs_end"
    ]
    if history.calls and not on_redis.calls:
        findings.append(Finding("twin_runs", "no task has run on Redis", frozenset()))
    # The runs begin at different times, so a wait can meet a fault in only one of them.
    theirs = outcomes(program, on_redis, _calm_jobs(program, history))
    for name, ours in outcomes(program, history).items():
        factor, amount = _NOISE[name]
        if ours > factor * theirs[name] + amount:
            text = f"{ours:g} {name}, against {theirs[name]:g} on Redis"
            findings.append(Finding("as_good_as_redis", text, frozenset({name})))
    return findings
