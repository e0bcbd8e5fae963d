"""The table of pairs: which two features have been active at the same time, on one topic."""

from collections import defaultdict
from itertools import combinations, product
from math import inf

from tests.handlers.generator import CELERY_STEPS, PLAIN_STEPS
from tests.handlers.periods import overlap, union, without
from tests.handlers.steps import STEPS
from tests.handlers.steps.work import BATCHES

CONSUMERS = (
    "async",
    "def",
    "batches",
    "celery",
    "django",
    "typescript",
    "webhook",
    "pull",
    "fetch",
)
#: A step that publishes jobs is active until they have had their first calls.
_WORK = tuple(name for name in (*BATCHES, "trickle") if name != "timers")
_OTHERS = (
    "released client",
    "kafka producer",
    "priorities",
    "uneven machines",
    "distance",
    "one address",
    "idle",
)
FEATURES = (*STEPS, *CONSUMERS, *_OTHERS)


def _pairs(firsts, seconds, reason):
    return {frozenset(pair): reason for pair in product(firsts, seconds)}


IMPOSSIBLE = {
    **_pairs(["idle"], _WORK, "A topic is idle when it has no work."),
    **_pairs(["celery", *CELERY_STEPS], ["django"], "A queue has the tasks of one framework."),
    **_pairs(
        ["celery", "django", *CELERY_STEPS],
        ["kafka producer", *PLAIN_STEPS],
        "A framework's worker takes only the tasks that the framework has sent.",
    ),
    **_pairs(["django"], ["expiring"], "Django cannot enqueue a task with an expiry."),
    **_pairs(
        ["add_machine"],
        ["replace_machine"],
        "The operator admits one machine at a time. A replacement is also an addition.",
    ),
}


def _activity(program, history):
    """Return the periods in which each feature was active."""
    found = defaultdict(list)
    firsts = {(one.life.group.name, one.job): one for one in reversed(history.calls)}
    ends_s = defaultdict(float)
    for (_, job), call in firsts.items():
        ends_s[job] = max(ends_s[job], call.end_s)
    for span in (one for one in history.spans if one.outcome != "skipped"):
        if span.name in _WORK:
            own = {
                job: history.publishes[job] for job in span.arguments[1] if job in history.publishes
            }
            found[span.name] += [
                (one.called_s, max(one.called_s, ends_s[job])) for job, one in own.items()
            ]
        else:  # A revocation is stored, and stays in force.
            found[span.name].append((span.begin_s, inf if span.name == "revoke" else span.end_s))
    for life in history.lives:
        if life.joined_s < inf:
            for name in (life.plan.kind, *["released client"] * life.plan.is_released):
                found[name].append((life.joined_s, life.left_s))
    for publish in history.publishes.values():
        # A producer keeps its connections, and what it has learnt through them.
        if name := {"kafka": "kafka producer", "released": "released client"}.get(publish.via):
            found[name].append((publish.called_s, inf))
    whole = {
        "priorities": program.has_priorities,
        "uneven machines": len(set(program.machines)) > 1,
        "distance": program.latency_s >= 0.01,
        "one address": program.has_one_address,
    }
    found |= {name: [(0, inf)] for name, is_active in whole.items() if is_active}
    work = union([period for name in _WORK for period in found[name]])
    found["idle"] = [(a + 0.001, b - 0.001) for a, b in without(0, inf, work) if b - a > 0.01]
    return {name: union(periods) for name, periods in found.items()}


def pairs_in(program, history):
    return {
        frozenset((first, second))
        for (first, own), (second, others) in combinations(_activity(program, history).items(), 2)
        if any(overlap(others, *period) for period in own)
    }


def missing(seen):
    """Return the pairs that are possible and have never overlapped."""
    pairs = combinations(FEATURES, 2)
    return [
        pair for pair in pairs if frozenset(pair) not in seen and frozenset(pair) not in IMPOSSIBLE
    ]


def table(counts):
    """Format how many programs had each pair: a digit, + for more, - if impossible, ! for none."""

    def cell(pair):
        if len(pair) == 1:
            return " "
        count = counts[pair]
        return "+" if count > 9 else str(count or ("-" if pair in IMPOSSIBLE else "!"))

    rows = [
        f"{number:2} {name:16} " + "".join(cell(frozenset((name, other))) for other in FEATURES)
        for number, name in enumerate(FEATURES)
    ]
    ruler = "".join(f"{number:<5}" for number in range(0, len(FEATURES), 5))
    return "\n".join([" " * 20 + ruler, *rows])
