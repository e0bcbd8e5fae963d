"""Compares a Celery program's outcome with the same program's on Redis."""

from __future__ import annotations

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


def outcomes(program, history):
    """Return the figures of `_NOISE`. A higher one is worse."""
    publishes = history.publishes
    firsts = {}
    for call in sorted(history.calls, key=lambda call: call.start_s):
        firsts.setdefault(call.job, call.start_s)
    # No broker keeps a task from running again if its worker was killed before its ack.
    counts = Counter(one.job for one in history.calls if not one.life.was_killed)
    owed = Ledger(program, history).owed_to(program.groups[0])
    killed = sum(life.plan.concurrency for life in history.lives if life.was_killed)
    faults = [one[1:] for one in history.outages] + [s for one in history.lives for s in one.stalls]
    faults = widened([*faults, *history.periods_of("kill_consumer", "deploy")], 10)
    calm = [one for one in history.read("ping") if not overlap(faults, one.begin_s, one.end_s)]
    revoked = [(job, one.begin_s) for one in history.read("revoke") for job in one.value]
    waits = [
        firsts[job] - max(publishes[job].acked_s, publishes[job].due_s)
        for job in owed & firsts.keys()
    ]
    return {
        "tasks that never started": max(0, len(owed - firsts.keys()) - killed),
        "tasks that started early": sum(firsts[job] < publishes[job].due_s for job in firsts),
        "tasks that started twice": sum(count > 1 for count in counts.values()),
        "tasks that were passed over": _passed_over(program, publishes, firsts),
        "tasks that started after their revocation": sum(
            time_s < firsts.get(job, -inf) for job, time_s in revoked
        ),
        "seconds for a ping": max((one.end_s - one.begin_s for one in calm), default=0),
        "seconds of the longest wait": max(waits, default=0),
    }


def _passed_over(program, publishes, firsts):
    """Count them within each priority. A fair queue, or one of several partitions, has no one order."""
    if program.groups[0].mode == "fair" or program.partitions > 1:
        return 0
    count = 0
    earliest_s = {False: inf, True: inf}
    due = [job for job in firsts if not job.after_s]
    for job in sorted(due, key=lambda job: (publishes[job].called_s, publishes[job].index))[::-1]:
        count += firsts[job] > earliest_s[job.is_side] + _PASSED_S
        earliest_s[job.is_side] = min(earliest_s[job.is_side], firsts[job])
    return count


def compare(program, history, on_redis):
    """Return the outcomes that are worse than on Redis."""
    findings = [
        one._replace(rule="twin_runs") for one in on_redis.findings if one.rule == "programs_end"
    ]
    theirs = outcomes(program, on_redis)
    for name, ours in outcomes(program, history).items():
        factor, amount = _NOISE[name]
        if ours > factor * theirs[name] + amount:
            text = f"{ours:g} {name}, against {theirs[name]:g} on Redis"
            findings.append(Finding("as_good_as_redis", text, frozenset({name})))
    return findings
