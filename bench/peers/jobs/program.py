"""What the applications of `pieces/jobs.py` share: their settings, their job and their commands.

Each application's `main` takes one of these commands:

- `setup` prepares an empty server.
- `work` runs the library's worker until it is killed.
- `enqueue COUNT DELAY_S PAUSE_S` enqueues jobs one at a time, and prints the median seconds for one.
"""

import os
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import cache
from typing import Final

#: The server's address on the loopback interface.
ADDRESS: Final = os.environ.get("BENCH_ADDRESS", "")
#: Whether the library gets its settings for low latency instead of its defaults.
IS_TUNED: Final = bool(os.environ.get("BENCH_TUNED"))
#: How often a tuned library looks for due jobs.
POLL_S: Final = 0.01
#: The jobs that a worker of `async def` jobs may run at once.
CONCURRENCY: Final = 32
TEXT: Final = "x" * 200


def command() -> str:
    """Return the name of the command that this program was given."""
    return sys.argv[1]


def postgres_url() -> str:
    """Return the connection string of the PostgreSQL server."""
    return f"postgresql://postgres@{ADDRESS}/postgres?sslmode=disable"


def record(due_s: float) -> None:
    """Do the work of a job: append its due time and the present to the file BENCH_TIMES."""
    os.write(_output(), b"%f %f\n" % (due_s, time.time()))


def enqueue_all(enqueue: Callable[[float, float], object]) -> None:
    """Run the command `enqueue`. The function takes a job's due time and its delay, in seconds."""
    for due_s, delay_s in _timed_jobs():
        enqueue(due_s, delay_s)


async def enqueue_all_async(enqueue: Callable[[float, float], Awaitable[object]]) -> None:
    """Like `enqueue_all`, for an async library."""
    for due_s, delay_s in _timed_jobs():
        await enqueue(due_s, delay_s)


@cache
def _output() -> int:
    return os.open(os.environ["BENCH_TIMES"], os.O_WRONLY | os.O_APPEND)


def _timed_jobs() -> Iterator[tuple[float, float]]:
    """Yield each job's due time and delay, and print the median time that the caller took."""
    count = int(sys.argv[2])
    delay_s = float(sys.argv[3])
    pause_s = float(sys.argv[4])
    took_s = []
    for _ in range(count):
        began_s = time.perf_counter()
        yield time.time() + delay_s, delay_s
        took_s.append(time.perf_counter() - began_s)
        if took_s[-1] < pause_s:
            time.sleep(pause_s - took_s[-1])
    print(statistics.median(took_s))
