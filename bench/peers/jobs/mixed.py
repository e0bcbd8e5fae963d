"""The application of `pieces/mixed.py`, on the library and the broker that its environment names.

The command `work` runs a worker with one slot. `enqueue FIRST COUNT LONG_S` enqueues numbered jobs.
"""

import asyncio
import os
import sys
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from bench.peers.jobs import program

#: The numbers of the long jobs, and the time that any other takes.
LONG_JOBS: Final = (100, 200)
SHORT_S: Final = 0.02


class _Library(NamedTuple):
    enqueue: Callable[[int, float], object]
    work: Callable[[], object]


def job(number: int, seconds: float) -> None:
    """Record the job's start, and sleep."""
    program.record(number if number >= 0 else -os.getpid())
    time.sleep(seconds)


def _chronosdb() -> _Library:
    from chronosdb.client import Worker, connect, sync  # noqa: PLC0415

    db = sync.connect(program.ADDRESS)
    db.create_topic("jobs")
    worker = Worker()

    @worker.handler("jobs", group="bench")
    def handle(arguments: tuple[int, float]) -> None:
        job(*arguments)

    async def work() -> None:
        async with connect(program.ADDRESS) as client:
            await worker.run(client)

    return _Library(
        lambda *arguments: db.publish("jobs", json=arguments), lambda: asyncio.run(work())
    )


def _celery() -> _Library:
    from celery import Celery  # noqa: PLC0415

    app = Celery(broker=f"{os.environ['BENCH_SCHEME']}://{program.ADDRESS}")
    # The settings that Celery's guide advises for long tasks.
    app.conf.update(task_acks_late=True, task_ignore_result=True, worker_prefetch_multiplier=1)
    options = ["--concurrency=1", "--without-gossip", "--without-mingle", "--without-heartbeat"]
    return _Library(app.task(job).delay, lambda: app.worker_main(["worker", *options]))


def _dramatiq() -> _Library:
    import dramatiq  # noqa: PLC0415
    from dramatiq.brokers.redis import RedisBroker  # noqa: PLC0415

    broker = RedisBroker(url=f"redis://{program.ADDRESS}")
    dramatiq.set_broker(broker)

    def work() -> None:
        dramatiq.Worker(broker, worker_threads=1).start()
        time.sleep(86_400)

    return _Library(dramatiq.actor(job).send, work)


def main() -> None:
    """Run the command that the program was given."""
    libraries = {"chronosdb": _chronosdb, "celery": _celery, "dramatiq": _dramatiq}
    library = libraries[os.environ["BENCH_LIBRARY"]]()
    if program.command() == "work":
        library.work()
        return
    first = int(sys.argv[2])
    for number in range(first, first + int(sys.argv[3])):
        library.enqueue(number, float(sys.argv[4]) if number in LONG_JOBS else SHORT_S)
