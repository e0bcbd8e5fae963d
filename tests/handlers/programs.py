"""Generates programs: a group, its workers, and what happens to them."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

TENANTS = ("a", "b", "c")


@dataclass(frozen=True)
class Job:
    """What the handler of an event does on its first call. Later calls only take the time."""

    name: str
    key: str
    seconds: float
    #: "fail" raises an Exception, "panic" a BaseException, and "block" stops the whole process
    #: for `seconds`, as a call that holds the GIL does.
    then: str = ""


@dataclass(frozen=True)
class WorkerPlan:
    threaded: bool
    #: The arguments of `Worker.handler`. Those that are left out have their defaults.
    options: dict
    #: Whether it shares its calls with a more urgent handler, as Django's worker does.
    has_urgent_handler: bool
    latency_s: float

    @property
    def concurrency(self):
        return self.options.get("concurrency", 1)


@dataclass
class Program:
    seed: int
    nodes: int
    mode: str
    partitions: int
    ack_timeout_s: int
    #: The arguments of `update_group`.
    limits: dict
    workers: list[WorkerPlan]
    #: The time that a producer's request takes to reach its node.
    latency_s: float
    #: Each is a method of `World` with its arguments.
    steps: list[tuple] = field(default_factory=list)


def generate(seed, nodes=1):
    """Return a seed's program. It uses a random subset of the kinds of step."""
    rng = Random(seed)
    mode = rng.choice(("shared", "keyed", "fair", "fair", "fair"))
    program = Program(
        seed,
        nodes,
        mode,
        partitions=rng.choice((1, 1, 3)),
        ack_timeout_s=rng.choice((2, 5)),
        limits=_limits(rng, mode),
        workers=[_worker(rng, mode) for _ in range(rng.randint(1, 3))],
        latency_s=rng.choice((0, 0.002, 0.3)),
    )
    steps = _Steps(rng, program)
    extras = [steps.cancel, steps.freeze, steps.block, steps.kill, steps.deploy, steps.restart]
    extras += [steps.urgent, steps.change_rate, steps.timeout]
    kinds = [steps.flood, steps.burst, steps.newcomer, *rng.sample(extras, rng.randint(0, 3))]
    for _ in range(rng.randint(4, 9)):
        rng.choice(kinds)()
        steps.add("wait", rng.choice((0, 0.3, 1.1, 2.7)))
    return program


def _limits(rng, mode):
    limits = {}
    if mode == "fair" and rng.random() < 0.4:
        limits["key_rate"] = rng.choice((0.5, 2, 25))
    if mode == "fair" and rng.random() < 0.3:
        limits["key_concurrency"] = rng.choice((1, 2))
    if not limits and rng.random() < 0.15:
        limits["rate"] = rng.choice((4, 20))
    return limits


def _worker(rng, mode):
    options = {}
    if rng.random() < 0.5:
        options["concurrency"] = rng.choice((1, 2, 4))
        options["mode"] = rng.choice((None, mode))
        options["credits"] = rng.choice((None, 12, 100))
        options["timeout"] = rng.choice((8, 300))
        options["strict_concurrency"] = rng.random() < 0.5
    return WorkerPlan(rng.random() < 0.5, options, rng.random() < 0.25, rng.choice((0, 0.002)))


class _Steps:
    def __init__(self, rng, program):
        self.rng = rng
        self.program = program
        self.jobs = []

    def add(self, *step):
        self.program.steps.append(step)

    def job(self, key, seconds, then=""):
        self.jobs.append(Job(f"{key}.{len(self.jobs)}", key, seconds, then))
        return self.jobs[-1]

    def worker(self):
        return self.rng.randrange(len(self.program.workers))

    def flood(self):
        key = self.rng.choice(TENANTS)
        seconds = self.rng.choice((0, 0.03, 0.2))
        count = 8 if self.program.limits.get("key_rate", 25) < 25 else 50
        self.add("publish", [self.job(key, seconds) for _ in range(count)])

    def burst(self):
        jobs = []
        for _ in range(self.rng.randint(1, 8)):
            seconds = self.rng.choice((0, 0.03, 0.2, 0.2, 4))
            then = self.rng.choice(["fail", "panic", *[""] * 14])
            jobs.append(self.job(self.rng.choice(TENANTS), seconds, then))
        self.add("publish", jobs)

    def newcomer(self):
        self.add("publish", [self.job(f"new{len(self.jobs)}", 0.03)])

    def cancel(self):
        if self.jobs:
            self.add("cancel", self.rng.choice(self.jobs[-10:]))

    def freeze(self):
        seconds = self.rng.choice((1, 15, 50))
        self.add("freeze", self.worker(), seconds)
        self.rng.choice((self.burst, self.flood))()
        self.add("wait", seconds + 1)

    def block(self):
        if all(one.options.get("timeout", 300) == 300 for one in self.program.workers):
            self.add("publish", [self.job(self.rng.choice(TENANTS), 15, "block")])
            self.burst()

    def timeout(self):
        """Publish a job that outlasts the timeout of some workers."""
        self.add("publish", [self.job(self.rng.choice(TENANTS), 11, "overrun")])
        self.burst()

    def kill(self):
        self.add("kill", self.worker())

    def deploy(self):
        self.add("deploy", self.worker())

    def restart(self):
        self.add("restart", self.rng.randrange(self.program.nodes))

    def urgent(self):
        self.add("publish_urgent", self.rng.randint(1, 3), 7)

    def change_rate(self):
        if "key_rate" in self.program.limits:
            self.add("set_key_rate", self.program.limits["key_rate"] * self.rng.choice((0.5, 2)))
