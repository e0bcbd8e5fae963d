"""Programs in which long jobs of every kind of consumer meet one outage, and must not repeat (I27).

Other programs are too lively for these faults: their workers are connected to every node, and have
just asked for the leaders.
"""

from random import Random

from tests.handlers.programs import Consumer, Group, Job, Program

_CONSUMERS = (
    Consumer("async"),
    Consumer("def"),
    Consumer("loop"),
    Consumer("prefetch", {"movable": True}),
    Consumer("pull"),
)
#: By then, a worker has closed its idle connections, and seldom looks up the leaders.
_QUIET_S = 120


def generate_outage(seed):
    """Cut the leader off for an even seed, and else stop all machines for many ack timeouts."""
    rng = Random(f"outage {seed}")
    groups = [
        Group(one.kind, rng.choice(("shared", "keyed", "fair")), (one,) * 2) for one in _CONSUMERS
    ]
    program = Program(groups, seed=seed, machines=rng.choice(((1, 1, 1), (1, 1, 1), (2, 1, 1))))
    program.has_one_address = seed % 4 >= 2
    program.latency_s = rng.choice((0, 0.002, 0.01))
    if seed % 2:
        program.settings = {"ack_timeout_ms": 2000}
        program.machines = program.machines if seed % 8 > 1 else (1,)
        seconds = rng.choice((24, 40))
        faults = [("kill", number, "", seconds) for number in range(len(program.machines))]
    else:
        program.steps = [("lead_first",), ("wait", _QUIET_S + rng.uniform(0, 30))]
        seconds = rng.choice((9, 15))
        faults = [("cut_off", None, seconds)]
    long = Job("long.0", "long", seconds + 20)
    # A backlog keeps events in the busy consumer's buffer, before the fault and right after it.
    backlog = [Job(f"u{number}.{number}", f"u{number}", 0.2) for number in range(1, 41)]
    timers = [Job(f"v{n}.{n}", f"v{n}", 0.2, after_s=seconds + n / 10) for n in range(41)]
    program.steps += [("long_jobs", "native", [long, *backlog * (seed % 2), *timers]), ("wait", 2)]
    program.steps += [*faults, ("wait", seconds + 5)]
    return program
