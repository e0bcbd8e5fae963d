"""Programs in which the jobs of a typed task share a few ids, and meet faults and each other (I47)."""

from itertools import count
from random import Random

from tests.handlers.programs import Consumer, Group, Program

_IDS = ("a", "b", "c")
_WAYS = ("send", "transaction", "outbox")
_RETENTION_MS = 45_000
_STEPS = 40
#: What the starts of a job do. The last word holds for all further ones.
_PLANS = (
    "return",
    "return",
    "commit",
    "fail return",
    "fail fail commit",
    "reject return",
    "reject reject return",
    "reject",
)


def generate_jobs(seed):
    """Use three machines for every fourth seed, and else one."""
    rng = Random(f"jobs {seed}")
    consumers = tuple(Consumer(rng.choice(("task", "def task"))) for _ in range(2))
    group = Group("tasks", "shared", consumers)
    program = Program([group], seed=seed, queue="tasks", partitions=rng.choice((1, 2)))
    program.machines = (1, 1, 1) if seed % 4 == 0 else (1,)
    program.latency_s = rng.choice((0, 0.002, 0.01))
    program.producer_latency_s = rng.choice((0, 0.01, 0.3))
    program.disk_s = rng.choice((0, 0.002))
    program.has_history = rng.random() < 0.3
    program.settings = {"ack_timeout_ms": rng.choice((2000, 5000))}
    if rng.random() < 0.4:
        program.settings |= {"retention_ms": _RETENTION_MS, "dedup_window_ms": _RETENTION_MS}
    program.steps = [("call_tasks",), ("reach", "call_tasks", "ready"), *_steps(rng, program)]
    return program


def _steps(rng, program):
    pick = rng.choice
    numbers = count(1)
    sent = []

    def send(via, name, reuse):
        sent.append(number := next(numbers))
        arguments = number, pick((0, 0.2, 3, 10)), pick(_PLANS).split()
        return "send_job", via, name or f"own{number}", reuse, pick((0, 0, 0, 2, 20)), arguments

    def machine():
        return rng.randrange(len(program.machines))

    work = [
        lambda: send(pick(_WAYS), None, ""),
        lambda: send("send", pick(_IDS), ""),
        lambda: send(pick(_WAYS), pick(_IDS), "replace"),
        lambda: send("send", pick(_IDS), pick(("replace", "keep"))),
        lambda: ("cancel_job", pick(sent[-4:] or [0])),
        lambda: ("resolve_jobs", pick(("retry", "retry", "rerun", "purge")), rng.randrange(6)),
    ]
    others = [
        lambda: ("freeze_consumer", pick((0, 1)), pick((4, 8, 20))),
        lambda: (pick(("cut", "kill_consumer", "deploy")), pick((0, 1))),
        lambda: ("pause", 0, pick((3, 10, 50))),
        lambda: ("pause_hook", 20),
        lambda: ("split", 2),
        lambda: pick((("restart", machine()), ("kill", machine(), pick(("", "power")), 14))),
    ]
    if program.is_cluster:
        others += [
            lambda: (pick(("hang_disk", "cut_off")), machine(), pick((12, 45))),
            lambda: ("transfer", rng.randrange(2)),
        ]
    else:
        others.append(lambda: ("fill_disk", 25))
    others = rng.sample(others, rng.randint(1, 4))
    for _ in range(_STEPS):
        yield pick(others if rng.random() < 0.15 else work)()
        yield "wait", pick((0, 0.01, 0.3, 1, 2, 4))
