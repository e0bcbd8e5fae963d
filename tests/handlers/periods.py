"""Sets of times, as lists of (begin, end) in seconds."""

from math import inf


def overlap(periods, start_s, end_s):
    return any(begin_s <= end_s and start_s <= stop_s for begin_s, stop_s in periods)


def widened(periods, after_s, before_s=0.0):
    return [(begin_s - before_s, end_s + after_s) for begin_s, end_s in periods]


def at_least(count, periods):
    """Return the times that lie in at least `count` of the periods, in order."""
    edges = sorted([(begin, -1) for begin, _ in periods] + [(end, 1) for _, end in periods])
    found = []
    depth = 0
    for time_s, step in edges:
        depth -= step
        if depth == count and step < 0:
            found.append((time_s, inf))
        elif depth == count - 1 and step > 0:
            found[-1] = (found[-1][0], time_s)
    return found


def union(periods):
    return at_least(1, periods)


def common(first, second):
    """Return the times that lie in both lists, each of which is disjoint."""
    return [(begin_s, end_s) for begin_s, end_s in at_least(2, first + second) if begin_s < end_s]


def without(start_s, end_s, holes):
    """Return what is left of a period without the `holes`, which are in order and disjoint."""
    left = []
    for begin_s, stop_s in holes:
        if begin_s > start_s:
            left.append((start_s, min(begin_s, end_s)))
        start_s = max(start_s, stop_s)
    left.append((start_s, end_s))
    return [(begin_s, stop_s) for begin_s, stop_s in left if begin_s < stop_s]
