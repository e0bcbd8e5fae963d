"""Compares the waits of a workload on real nodes with those in the ideal queue."""

from collections import defaultdict
from dataclasses import replace
from itertools import count
from random import Random
from statistics import fmean
from typing import NamedTuple

from tests.ideal.model import TurnQueue, run_ideal, turns_below
from tests.ideal.real import run_real
from tests.ideal.turns import has_full_buffers, longest_turns_s
from tests.ideal.workloads import LONGEST_S, draw, draw_busy

#: A figure may be this many times the ideal queue's, plus this many seconds.
TOLERANCES = {
    "mean": (1.2, 0.1),
    "p99": (1.5, 1.0),
    "total": (1.1, 1.0),
    "partition": (3, 1.0),
    "key": (3, 1.0),
    "deliveries": (1.5, 0),
}


class Figure(NamedTuple):
    """One of the `TOLERANCES`. All are times, except the deliveries per start."""

    name: str
    #: A priority, the name of a topic, or None for the whole workload.
    subject: int | str | None
    real_s: float
    ideal_s: float

    @property
    def share(self):
        """The real time as a part of what is allowed. Above 1, the workload fails."""
        factor, slack_s = TOLERANCES[self.name]
        return self.real_s / (factor * self.ideal_s + slack_s)

    def __str__(self):
        if self.name == "deliveries":
            return f"a start takes {self.real_s:.2f} deliveries"
        what = self.name if self.subject is None else f"{self.name} of priority {self.subject}"
        if isinstance(self.subject, str):
            what = f"the longest wait of a {self.name} of {self.subject}"
        return f"{what} is {self.real_s:.3f} s, and ideally {self.ideal_s:.3f} s"


def workload_of(seed):
    """Return a seed's workload. It is drawn again if it is too long, or chance would decide."""
    rng = Random(seed)
    family = draw if seed % 3 else draw_busy
    return next(one for _ in count() if _is_usable(one := family(rng), rng))


def compare(workload):
    """Run a workload on both queues. An event that never starts counts as starting very late."""
    limit_s = 60 + 5 * max(map(max, run_ideal(workload, _spread(workload))))
    starts_s, owners, wasted_s = run_real(workload, limit_s)
    starts_s = [[limit_s if at_s is None else at_s for at_s in own] for own in starts_s]
    owners = [[workload.workers - 1 if one is None else one for one in own] for own in owners]
    return [
        *wait_figures(workload, starts_s, owners),
        *turn_figures(workload, starts_s, run_ideal(workload, owners, kind=TurnQueue)),
        delivery_figure(starts_s, wasted_s),
    ]


def wait_figures(workload, real_s, owners):
    """Compare the total time, and the waits of each priority.

    The order among less urgent topics of equal priority decides when their long jobs fill all slots.
    They may go by age or take turns, so the longer of those two ideal waits counts.
    """
    for figure in _figures(workload, real_s, run_ideal(workload, owners)):
        name, priority, _, ideal_s = figure
        lower = [t.priority for t in workload.topics if name != "total" and t.priority < priority]
        if len(set(lower)) < len(lower):
            in_turns_s = run_ideal(workload, owners, kind=turns_below(priority))
            ideal_s = max(ideal_s, _measures(workload, in_turns_s)[name, priority])
        yield figure._replace(ideal_s=ideal_s)


def turn_figures(workload, real_s, ideal_s):
    """Compare each topic's longest waits for a turn.

    A turn passes only when a worker has a free slot. An ideal wait that is shorter than that is luck.
    """
    least_s = fmean(one for topic in workload.topics for one in topic.lengths_s) / workload.slots
    for topic, real, ideal in zip(workload.topics, real_s, ideal_s, strict=True):
        ideals_s = longest_turns_s(topic, ideal)
        if has_full_buffers(workload, topic):
            pairs = zip(ideal, topic.events, strict=True)
            ideals_s["partition"] = max(at_s - event.due_s for at_s, event in pairs)
        for name, wait_s in longest_turns_s(topic, real).items():
            yield Figure(name, topic.name, wait_s, max(least_s, ideals_s[name]))


def delivery_figure(starts_s, wasted_s):
    """Count the deliveries per start. In the first quarter, the workers' speed is still unknown."""
    times_s = sorted(at_s for own in starts_s for at_s in own)
    steady_s = times_s[len(times_s) // 4 :]
    wasted = sum(at_s > steady_s[0] for at_s in wasted_s)
    return Figure("deliveries", None, 1 + wasted / len(steady_s), 1)


def _is_usable(workload, rng):
    """Tell whether the ideal queue passes against itself if jobs vary by 2 %, and take any slot."""
    owners = _spread(workload)
    ideal_s = run_ideal(workload, owners)
    if max(map(max, ideal_s)) > 2 * LONGEST_S[workload.nodes]:
        return False
    for trial in range(6):
        topics = [
            replace(topic, lengths_s=[one * rng.uniform(0.98, 1.02) for one in topic.lengths_s])
            for topic in workload.topics
        ]
        other_s = run_ideal(replace(workload, topics=topics), owners, Random(trial).shuffle)
        if any(figure.share > 0.95 for figure in _figures(workload, other_s, ideal_s)):
            return False
        if any(figure.share > 1 for figure in _figures(workload, ideal_s, other_s)):
            return False
    return True


def _spread(workload):
    """Return a worker for each event, as an ordered group might assign them."""
    return [
        [
            topic.first_worker + n % topic.partitions % (workload.workers - topic.first_worker)
            for n in range(len(topic.events))
        ]
        for topic in workload.topics
    ]


def _figures(workload, real_s, ideal_s):
    real = _measures(workload, real_s)
    ideal = _measures(workload, ideal_s)
    return [Figure(*what, real[what], ideal[what]) for what in real]


def _measures(workload, starts_s):
    waits_s = defaultdict(list)
    for topic, own in zip(workload.topics, starts_s, strict=True):
        pairs = zip(own, topic.events, strict=True)
        waits_s[topic.priority] += [at_s - event.due_s for at_s, event in pairs]
    measures = {("total", None): max(map(max, starts_s))}
    for priority, own in waits_s.items():
        measures["mean", priority] = fmean(own)
        measures["p99", priority] = sorted(own)[len(own) * 99 // 100]
    return measures
