"""Turns a seed into a program of the kind "busy": workers with a backlog, on a node without faults.

The other kinds seldom keep all workers busy for long, which is when events wait in the wrong place.
The seeds take the situations in turn. Each draws its workers, jobs and times at random.
"""

from random import Random

from tests.handlers.programs import WORKERS, Consumer, Group, Job, Program

#: With a rate of its own, a handler sets no windows, and the node has to take its events back.
_NO_WINDOWS = 10**6


def generate_busy(seed):
    rng = Random(f"busy {seed}")
    program = Program([], seed=seed, partitions=rng.choice((1, 1, 3)))
    program.latency_s = rng.choice((0, 0.002, 0.01))
    _SITUATIONS[seed % len(_SITUATIONS)](_Writer(rng, program))
    return program


class _Writer:
    def __init__(self, rng, program):
        self.rng = rng
        self.program = program
        self._jobs = 0

    def group(self, consumers, name="g0", **limits):
        """Add the workers' group, and return its number of slots."""
        mode = self.rng.choice(("shared", "shared", "shared", "keyed", "fair"))
        self.program.groups.append(Group(name, mode, tuple(consumers), limits))
        return sum(one.concurrency for one in consumers)

    def workers(self, counts, slots=(1, 1, 2), kinds=WORKERS, **options):
        rng = self.rng
        return [
            Consumer(rng.choice(kinds), {"concurrency": rng.choice(slots), **options})
            for _ in range(rng.choice(counts))
        ]

    def jobs(self, count, seconds, *, is_side=False):
        """Return jobs with keys of their own, whose lengths are around `seconds`."""
        numbers = range(self._jobs, self._jobs + count)
        self._jobs += count
        lengths = (round(seconds * self.rng.uniform(0.7, 1.3), 3) for _ in numbers)
        return [Job(f"u.{n}", f"u{n}", next(lengths), is_side=is_side) for n in numbers]

    def add(self, name, *arguments, then_s=0):
        """Add a step. With `then_s`, the next one starts about so long after its end."""
        self.program.steps.append((name, *arguments))
        if then_s:
            self.add("reach", name, "end")
            self.add("wait", round(then_s * self.rng.uniform(1, 1.5), 3))

    def backlog(self, slots, lasting_s, lengths, *, is_side=False):
        seconds = self.rng.choice(lengths)
        jobs = self.jobs(round(slots * lasting_s / seconds), seconds, is_side=is_side)
        self.add("flood", "native", jobs, then_s=1)


def _lone_urgent_events(w):
    w.program.has_priorities = True
    w.program.is_side_low = is_low = w.rng.random() < 0.3
    slots = w.group(w.workers((2, 2, 3, 6)))
    if w.rng.random() < 0.5:
        w.add("long_jobs", "native", w.jobs(1, 15, is_side=is_low), then_s=0.2)
    w.backlog(slots, 16, (0.4, 0.4, 1, 3), is_side=is_low)
    w.add("trickle", "native", w.jobs(8, 0.03, is_side=not is_low), 1.5)


def _limited_urgent_events(w):
    w.program.has_priorities = w.program.is_side_low = True
    name, value = w.rng.choice((("rate", 1), ("rate", 1), ("rate", 4), ("concurrency", 2)))
    slots = w.group(w.workers((1, 3, 4, 4), slots=(1, 1, 1, 2)), **{name: value})
    if w.rng.random() < 0.8:
        w.backlog(slots, 16, (0.5, 2, 3), is_side=True)
    w.add("flood", "native", w.jobs(14 * value, 0.03 if name == "rate" else 0.7))


def _long_jobs_among_quick_ones(w):
    rng = w.rng
    options = {"credits": rng.choice((None, None, 100)), "rate": rng.choice((None, _NO_WINDOWS))}
    slots = w.group(w.workers((2, 2, 3), **options))
    if rng.random() < 0.5:
        w.backlog(slots, 3, (0.2,))
    for _ in range(2):
        quick = w.jobs(rng.choice((0, 40, 400, 400)), rng.choice((0, 0, 0, 0.005)))
        slow = w.jobs(rng.choice((4, 20)) * slots, rng.choice((0.2, 0.4)))
        w.add("flood", "native", quick + w.jobs(1, 8) + slow, then_s=rng.choice((1, 6)))


def _other_consumers(w):
    """Let a worker share its group with one that pulls or prefetches."""
    rng = w.rng
    pull = Consumer("pull", {"late_s": rng.choice((0, 4, 4))})
    others = rng.choice(([pull], w.workers((1, 2), kinds=["prefetch"], movable=True)))
    slots = w.group(w.workers((1,), slots=(1,), rate=_NO_WINDOWS) + others)
    for _ in range(3):
        short = w.jobs(rng.choice((1, 3)) * slots, 0.2)
        w.add("flood", "native", w.jobs(slots - 1, 6) + short, then_s=5)
    if rng.random() < 0.5:
        batches = Consumer("batches", {"max_stall": 60})
        w.program.groups.append(Group("g1", rng.choice(("keyed", "fair")), (batches,)))
        w.add("flood", "native", w.jobs(200, 0))


def _bad_deploys(w):
    """Kill workers twice in their long jobs, which must then run alone."""
    rng = w.rng
    workers = w.workers((2, 2, 3), slots=(2, 4))
    slots = w.group(workers)
    killed = range(len(workers) - (rng.random() < 0.4))
    splits = rng.random() < 0.4
    w.add("long_jobs", "native", w.jobs(rng.choice((2, 3)), 4 if splits else 20), then_s=0.5)
    for wait_s in (rng.choice((1.2, 2)), 0.2):
        for place in killed:
            w.add("kill_consumer", place)
        w.add("wait", wait_s)
    if not splits and w.program.seed % 2:  # No worker is empty when the killed jobs come back.
        w.add("trickle", "native", w.jobs(len(workers), 8), 0.05)
    w.add("wait", 1.5)
    if splits:
        w.add("split", 2, then_s=1)
    w.backlog(slots, 15, (2,))


def _controls(w):
    """Pause or reset a group while events wait in its workers."""
    rng = w.rng
    if rng.random() < 0.5:
        slots = w.group(w.workers((1,), kinds=["prefetch"], movable=False))
    else:
        w.program.has_priorities = True
        slots = w.group(w.workers((1, 2)), rng.choice(("g0", "django", "django")))
    w.backlog(slots, 8, (0.7,))
    if w.program.has_priorities:
        w.add("urgent", "native", w.jobs(5 * slots, 0.7, is_side=True), then_s=0.2)
    w.add("pause", 0, 4, then_s=1)
    w.add("reset", 0)


def _suspends(w):
    """Reset a group while a worker's machine is suspended, and one of its jobs comes to an end."""
    prefetching = w.workers((1,), kinds=["prefetch"], movable=False)
    slots = w.group(w.rng.choice((prefetching, w.workers((1,)), w.workers((1, 2)))))
    w.backlog(slots, 3, (0.1,))
    for _ in range(2):
        w.add("freeze_consumer", 0, 0.1, 60)
        w.add("reset", 0, then_s=4)
        w.backlog(slots, 3, (0.1,))


_SITUATIONS = (
    _lone_urgent_events,
    _limited_urgent_events,
    _long_jobs_among_quick_ones,
    _other_consumers,
    _bad_deploys,
    _controls,
    _suspends,
)
