"""Seeded workloads without faults: workers, the topics that they share, and when jobs come due."""

import math
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate
from random import Random
from typing import NamedTuple

from chronosdb.wire import partition_for

#: By the number of nodes: the virtual time of a workload. It costs CPU time even without events.
LONGEST_S = {1: 900, 3: 40}


class Event(NamedTuple):
    due_s: float
    key: int | None = None


@dataclass(frozen=True)
class Topic:
    name: str
    events: list[Event] = field(repr=False)
    #: The n-th job that starts takes the n-th of these times. Two queues that start the events in
    #: a different order thus do the same work, and differ less by chance.
    lengths_s: list[float] = field(repr=False)
    priority: int = 0
    mode: str = "shared"
    partitions: int = 1
    rate: float | None = None
    #: The workers below this number do not handle it.
    first_worker: int = 0
    #: How its events and lengths were drawn.
    about: str = ""

    @cached_property
    def places(self):
        """The partition of each event. Its id is its number."""
        return [
            partition_for(None if key is None else b"%d" % key, b"%d" % number, self.partitions)
            for number, (_, key) in enumerate(self.events)
        ]


@dataclass(frozen=True)
class Workload:
    workers: int
    #: Of each worker. All its topics share them.
    slots: int
    topics: list[Topic]
    round_trip_s: float = 0.0
    nodes: int = 1
    #: What each node adds to the round trip.
    detours_s: tuple[float, ...] = (0.0, 0.0, 0.0)
    #: Topics without events, which the workers handle too.
    idle: tuple[Topic, ...] = field(default=(), repr=False)


def draw(rng: Random) -> Workload:
    workers = rng.choice((1, 2, 2, 3, 4, 6, 10, 20))
    slots = rng.choice((1, 1, 2, 4, 8) if workers < 10 else (1, 2, 4))
    nodes = rng.choice((1, 1, 1, 1, 1, 3))
    priorities = rng.choice(([0], [0], [0, 0], [0, 5], [0, 5], [0, 5], [0, 5, 9]))
    load = rng.choice((0.3, 0.6, 0.9, math.inf, math.inf))
    # A workload lasts for this many jobs of its first topic in a row.
    rounds = max(8, 300 / (workers * slots))
    longest_s = LONGEST_S[nodes] / rounds * min(load, 1)
    length_s = min(_between(rng, 0.001, 240), longest_s * rng.uniform(0.3, 1))
    span_s = rounds * length_s / min(load, 1)
    topics = []
    for number, priority in enumerate(priorities):
        part = 0.2 if number else 1 - 0.2 * (len(priorities) - 1)
        work_s = rounds * length_s * workers * slots * part
        own_s = max(0.001, length_s * rng.choice((1, 0.2, 0.01))) if number else length_s
        count = min(round(work_s / own_s), 150) if number else round(work_s / own_s)
        shape = "backlog" if load > 1 and not number else rng.choice(("steady",) * 3 + ("bursts",))
        mode = rng.choice(("shared",) * 5 + ("keyed", "fair", "ordered"))
        keys = {"keyed": max(count // 2, 1), "fair": 12}.get(mode)
        spread = rng.choice(("even", "exponential", "some long"))
        factor = rng.uniform(0.4, 0.8) if shape == "backlog" else rng.uniform(1.2, 3)
        topics.append(
            Topic(
                f"t{number}",
                _events(rng, shape, count, span_s, keys),
                [own_s * _factor(rng, spread) for _ in range(count)],
                priority,
                mode,
                partitions=rng.choice((1, 1, 3, 8, 24)),
                rate=round(factor * count / span_s, 3) if rng.random() < 0.2 else None,
                first_worker=workers // 2 if number and rng.random() < 0.2 else 0,
                about=f"{count} jobs of {own_s:.3f} s, {spread}, {shape}, load {load}",
            )
        )
    return Workload(workers, slots, topics, rng.choice((0.0, 0.01)), nodes)


def draw_busy(rng: Random) -> Workload:
    """Draw 2 to 30 topics, of which several have a backlog, one may be steady, and the rest are idle."""
    workers = rng.choice((1, 2, 2, 2, 3, 4, 6))
    slots = rng.choice((1, 1, 2, 4))
    nodes = rng.choice((1, 3))
    total = round(_between(rng, 2, 30))
    busy = rng.randint(2, min(total, 20 if nodes == 1 else 6))
    count = 240 // busy
    rounds = count * busy / (workers * slots)
    length_s = _between(rng, 0.03, min(3, 1.5 * LONGEST_S[nodes] / rounds))
    spread = rng.choice(("even", "even", "exponential", "some long"))
    shapes = [rng.choice(("backlog", "flood"))] + ["backlog"] * (busy - 1)
    shapes += ["steady"] * (total > busy and rng.random() < 0.5)
    topics = []
    for number, shape in enumerate(shapes):
        mode = rng.choice(("shared", "fair") if shape == "flood" else ("shared",) * 4 + ("fair",))
        own = 30 if shape == "steady" else count
        events = _events(rng, shape, own, rounds * length_s, 12 if mode == "fair" else None)
        topics.append(
            Topic(
                f"t{number}",
                events,
                [length_s * _factor(rng, spread) for _ in events],
                5 if shape == "steady" else 0,
                mode,
                partitions=rng.choice((3, 3, 6) if shape == "flood" else (1, 3, 3, 6)),
                about=f"{own} jobs of {length_s:.3f} s, {spread}, {shape}",
            )
        )
    idle = [Topic(f"t{n}", [], [], rng.choice((0, 0, 5))) for n in range(len(topics), total)]
    detours_s = rng.sample((0.0, 0.002, 0.01, 0.025, 0.05), nodes)
    return Workload(workers, slots, topics, 0.0, nodes, tuple(detours_s), tuple(idle))


def _between(rng, low, high):
    """Draw a number so that each order of magnitude is equally likely."""
    return math.exp(rng.uniform(math.log(low), math.log(high)))


def _factor(rng, spread):
    """Draw a job's length, as a multiple of the mean."""
    if spread == "exponential":
        return rng.expovariate(1)
    if spread == "some long":
        return rng.uniform(0.5, 1) * (12 if rng.random() < 0.03 else 1)
    return rng.uniform(0.75, 1.25)


def _events(rng, shape, count, span_s, keys):
    if shape == "flood":  # One key has a backlog, and the others come due while that lasts.
        others = _events(rng, "steady", count // 4, span_s / 2, 12)
        return [Event(0.0, 12)] * (count - len(others)) + others
    size = {"backlog": count, "bursts": 20, "steady": 1}[shape]
    gaps_s = [
        0.0 if n % size or not n else rng.expovariate(count / span_s / size) for n in range(count)
    ]
    return [Event(round(at_s, 3), keys and rng.randrange(keys)) for at_s in accumulate(gaps_s)]
