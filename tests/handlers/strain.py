"""Programs with a slow node, a narrow link or large payloads. Those may only delay (I42)."""

from random import Random

from chronosdb.wire.limits import MAX_PAYLOAD_BYTES
from tests.handlers.programs import Consumer, Group, Job, Program
from tests.handlers.steps.work import BATCHES

_SIZES = (2000, 20_000, 100_000, 100_000, 1_000_000, MAX_PAYLOAD_BYTES)
#: A burst fills its link for this long, which exceeds a client's timeout.
_BURST_S = 16


def generate_strain(seed, ordinary):
    """Take turns: a slow node, narrow links to peers and to clients, and `ordinary` enlarged."""
    rng = Random(f"strain {seed}")
    if seed % 4 == 3:
        return _enlarged(rng, ordinary)
    worker = Consumer(rng.choice(("async", "def")), {"concurrency": rng.choice((2, 8))})
    program = Program([Group("g", rng.choice(("shared", "keyed")), (worker,) * 2)], seed=seed)
    program.latency_s = rng.choice((0, 0.002, 0.01))
    program.steps = [("long_jobs", "native", [Job("long.0", "long", 35)]), ("wait", 1)]
    if seed % 4 == 0:
        _add_slow_node(rng, program)
    else:
        _add_narrow_link(rng, program, "peers" if seed % 4 == 1 else "clients")
    return program


def _jobs(prefix, count):
    return [Job(f"{prefix}{n}.{n}", f"{prefix}{n}", 0.03) for n in range(count)]


def _add_slow_node(rng, program):
    program.machines = rng.choice(((1,), (1, 1, 1)))
    program.partitions = rng.choice((1, 3))
    program.steps += [
        ("slow_down", rng.choice((0.25, 0.5)), rng.uniform(3, 4.3), 30),
        ("trickle", rng.choice(("native", "http")), _jobs("s", 20), 1),
    ]
    for _ in range(5):
        program.steps += [("wait", rng.uniform(0.1, 4)), ("visit",)]


def _add_narrow_link(rng, program, ends):
    program.machines = (1, 1, 1) if ends == "peers" else (1,)
    program.partitions = 12 if ends == "peers" else rng.choice((12, 24))
    bytes_per_s = rng.choice((20, 25)) * 1e6 / 8
    sizes = _SIZES[: rng.randint(4, len(_SIZES))]
    jobs = []
    for job in _jobs("b", 1000):
        if sum(program.payload_bytes.values()) < _BURST_S * bytes_per_s:
            program.payload_bytes[job.name] = rng.choice(sizes)
            jobs.append(job)
    program.steps += [
        ("narrow", ends, bytes_per_s, 2.5 * _BURST_S),
        ("wait", 0.1),
        ("flood", "publisher", jobs),
        ("trickle", "http", _jobs("s", 10), 2),
    ]


def _enlarged(rng, program):
    """Give a few jobs large payloads, so that those meet the other steps."""
    batches = [one[2] for one in program.steps if one[0] in BATCHES and one[1] == "native"]
    names = [job.name for batch in batches for job in batch]
    program.payload_bytes = dict(zip(rng.sample(names, len(names)), _SIZES[::-1], strict=False))
    return program
