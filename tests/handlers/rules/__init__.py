"""Judges a history. A rule yields violations (a text, or a text with tags), and counts of `Judged`."""

from collections import Counter
from itertools import product
from statistics import fmean

from tests.handlers.history import Finding, Judged
from tests.handlers.rules import jobs, repeats, starts, topic, waiting
from tests.handlers.rules.conditions import Conditions, GroupView

#: The rules that a busy machine can break, because they limit how long something takes.
TIMED = frozenset(rule.__name__ for rule in (*waiting.RULES, *topic.TIMED_RULES))
#: In `History.judged`: the first starts in groups with workers.
STARTS = "starts"
#: The least share of those that a rule on waiting must judge, in a campaign with so many programs
#: of these kinds. In the other kinds, nearly everything happens in an outage or on real processes.
_SHARES = {("node", "busy"): 0.7, ("cluster",): 2 / 3}
_PROGRAMS = 20


def judge(program, history):
    """Return all violations, and note in the history how much was judged."""
    history.judged = Counter()
    findings = list(history.findings)
    if program.queue == "tasks":
        for job, rule in product(jobs.lives(program, history), jobs.RULES):
            findings += _apply(rule, job, f"job {job.send.number} ")
        return findings
    conditions = Conditions(program, history)
    for rule in (*topic.RULES, *topic.TIMED_RULES):
        findings += _apply(rule, conditions, "")
    for group in program.groups:
        view = GroupView(conditions, group)
        history.judged[STARTS] += len(view.by_job) * group.has_workers
        for rule in (*starts.RULES, *repeats.RULES, *waiting.RULES):
            findings += _apply(rule, view, f"{group.name}: ", *view.tags)
    return findings


def too_lenient(by_kind):
    """Return the rules on waiting that have judged too few starts, each with the kind of program.

    `by_kind` has each program's counts.
    """
    found = []
    for kinds, least in _SHARES.items():
        counts = [one for kind in kinds for one in by_kind.get(kind, ())]
        if len(counts) >= _PROGRAMS:
            found += [(name, kinds[0]) for name, share in shares(counts).items() if share < least]
    return found


def shares(counts):
    """Return the mean share of a program's starts that each rule on every start has judged.

    A program weighs as much as any other, so that one flood in an outage cannot decide.
    """
    counts = [one for one in counts if one[STARTS]]
    names = [rule.__name__ for rule in waiting.ON_EVERY_START] if counts else []
    return {name: fmean(one[name] / one[STARTS] for one in counts) for name in names}


def _apply(rule, subject, prefix, *common):
    for violation in rule(subject):
        if isinstance(violation, Judged):
            subject.history.judged[rule.__name__] += violation
            continue
        text, *tags = (violation,) if isinstance(violation, str) else violation
        yield Finding(rule.__name__, prefix + text, frozenset({*common, *tags}))
