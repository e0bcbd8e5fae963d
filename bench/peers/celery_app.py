"""The Celery application of `pieces/celery.py`. CELERY_BROKER_URL names its broker.

As a program, it enqueues COUNT tasks with a COUNTDOWN, and prints the median seconds for one. With a third
argument, each task has an id that the application has chosen.
"""

import os
import statistics
import sys
import time
from functools import cache

from celery import Celery

app = Celery()
app.conf.update(task_acks_late=True, task_ignore_result=True, worker_prefetch_multiplier=32)


@cache
def _output() -> int:
    return os.open(os.environ["BENCH_TIMES"], os.O_WRONLY | os.O_APPEND)


@app.task(name="record")
def record(_text: str) -> None:
    """Append the time to the file that BENCH_TIMES names."""
    os.write(_output(), b"%f\n" % time.monotonic())


def _enqueue_s(countdown_s: int, task_id: str | None) -> float:
    began_s = time.perf_counter()
    record.apply_async(("x" * 200,), countdown=countdown_s or None, task_id=task_id)
    return time.perf_counter() - began_s


if __name__ == "__main__":
    count, countdown = map(int, sys.argv[1:3])
    ids = [f"order-{number}" if sys.argv[3:] else None for number in range(count)]
    sys.stdout.write(str(statistics.median(_enqueue_s(countdown, one) for one in ids)))
