"""The measures of the judge: a queue that never refuses, and the callers' fair shares."""

from collections import OrderedDict, defaultdict, deque
from math import inf


def run_plain(requests, *, takes_turns=False):
    """Return when each request ends in a queue that only skips those given up, which get infinity.

    It serves the oldest first, or with `takes_turns`, one request of each caller in turn.
    """
    coming = deque(sorted(requests, key=lambda one: one.sent_s))
    lines = OrderedDict()
    ends_s = dict.fromkeys(requests, inf)
    now_s = 0.0
    while coming or lines:
        if not lines:
            now_s = max(now_s, coming[0].sent_s)
        while coming and coming[0].sent_s <= now_s:
            one = coming.popleft()
            lines.setdefault(one.caller if takes_turns else None, deque()).append(one)
        caller, line = next(iter(lines.items()))
        one = line.popleft()
        if now_s + one.cost_s <= one.deadline_s:
            ends_s[one] = now_s = now_s + one.cost_s
            lines.move_to_end(caller)
        if not line:
            del lines[caller]
    return ends_s


def peak_loads(requests):
    """Return the most work that each caller has sent within one whole second."""
    seconds = defaultdict(lambda: defaultdict(float))
    for one in requests:
        seconds[one.caller][int(one.sent_s)] += one.cost_s
    return {caller: max(loads.values()) for caller, loads in seconds.items()}


def fair_share(loads):
    """Return the max-min fair share of a capacity of 1, or infinity if all loads fit."""
    left = 1.0
    for served, load in enumerate(sorted(loads)):
        if load > (share := left / (len(loads) - served)):
            return share
        left -= load
    return inf


def longest_busy_period(ends_s):
    """Return the start and end of the longest time in which a plain queue was never idle."""
    longest = (0.0, 0.0)
    start_s = last_s = -inf
    for one, end_s in sorted(ends_s.items(), key=lambda pair: pair[1]):
        if end_s < inf:
            if one.sent_s > last_s:
                start_s = one.sent_s
            last_s = end_s
            if end_s - start_s > longest[1] - longest[0]:
                longest = start_s, end_s
    return longest
