"""The rules for an overloaded node. Each yields one item for a case: a complaint, or None."""

from collections import defaultdict
from itertools import pairwise
from typing import NamedTuple

from tests.overload.kinds import CHORES, URGENT
from tests.overload.plain import fair_share, longest_busy_period, peak_loads, run_plain

#: A plain queue serves a request *in time* if this multiple of its wait, plus the slack, is in time.
_WAIT_FACTOR = 2
_SLACK_S = 2.0
PROMPT_S = 2.0
USEFUL_MIN = 0.6
_OVERLOAD_MIN_S = 4.0
#: HTTP uses many connections. The others take several steps, and are overtaken on an idle node too.
_UNORDERED = {"POST", "POST once", "Transact", "ReplaceUnstarted", "KeepUnstarted"}


class Verdict(NamedTuple):
    """How many cases a rule has judged, and its complaints."""

    cases: int
    complaints: list[str]


def _new_work(requests):
    return [one for one in requests if one.kind not in CHORES]


def _in_time(work, **options):
    return {
        one
        for one, end_s in run_plain(work, **options).items()
        if _WAIT_FACTOR * (end_s - one.sent_s) + _SLACK_S <= one.timeout_s
    }


def _share(requests):
    """A caller within its share is served whenever one of the plain queues serves it in time."""
    work = _new_work(requests)
    loads = peak_loads(work)
    share = fair_share(loads.values())
    in_time = _in_time(work) | _in_time(work, takes_turns=True)
    for one in work:
        if one in in_time and loads[one.caller] <= share:
            yield None if one.is_served_in_time else str(one)


def _patience(requests):
    """A caller of any size is served whole, if both plain queues serve all its requests in time."""
    work = _new_work(requests)
    in_time = _in_time(work) & _in_time(work, takes_turns=True)
    impatient = {one.caller for one in work if one not in in_time}
    for one in work:
        if one.caller not in impatient:
            yield None if one.is_served_in_time else str(one)


def _order(requests):
    """The events of one connection are stored in the order in which they were first sent."""
    stored = defaultdict(list)
    for one in requests:
        if one.offset is not None and one.kind not in _UNORDERED:
            stored[one.source].append(one)
    for own in stored.values():
        for first, second in pairwise(own):
            yield None if first.offset < second.offset else f"{first}, and was overtaken"


def _promptness(requests):
    """Renewals, acks, pings and the like are answered at once."""
    for one in requests:
        if one.kind in URGENT:
            is_prompt = one.outcome == "served" and one.answered_s - one.sent_s <= PROMPT_S
            yield None if is_prompt else str(one)


def _refusal(requests):
    """A refused request stores nothing."""
    for one in requests:
        if one.outcome == "refused" and one.has_effect is not None:
            yield f"{one}, but is stored" if one.has_effect else None


def _answer(requests):
    """A served request is stored, and none gets an error other than a refusal."""
    for one in requests:
        if one.outcome == "served":
            yield f"{one}, but is not stored" if one.has_effect is False else None
        elif one.outcome not in {None, "refused", "given up"}:
            yield str(one)


def _usefulness(requests):
    """While the plain queue is busy, the node spends most of its time on what it serves in time."""
    start_s, end_s = longest_busy_period(run_plain(_new_work(requests)))
    if end_s - start_s >= _OVERLOAD_MIN_S:
        useful = sum(
            one.cost_s
            for one in requests
            if one.is_served_in_time and start_s <= one.answered_s <= end_s
        ) / (end_s - start_s)
        yield None if useful >= USEFUL_MIN else f"{useful:.2f} of capacity until {end_s:.1f} s"


RULES = {
    "share": _share,
    "patience": _patience,
    "order": _order,
    "promptness": _promptness,
    "refusal": _refusal,
    "answer": _answer,
    "usefulness": _usefulness,
}


def judge(requests):
    """Return each rule's verdict on a history, whose requests are in the order of their sending."""
    results = {name: list(rule(requests)) for name, rule in RULES.items()}
    return {name: Verdict(len(own), list(filter(None, own))) for name, own in results.items()}
