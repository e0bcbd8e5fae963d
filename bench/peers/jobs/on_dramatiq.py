"""The jobs of `pieces/jobs.py` on Dramatiq and Redis.

An idle worker polls Redis, and checks the delayed jobs that it holds, at intervals of up to a second.
The tuned case shortens that interval.
"""

import os
import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from bench.peers.jobs import program

dramatiq.set_broker(RedisBroker(url=f"redis://{program.ADDRESS}"))


@dramatiq.actor
def job(due_s: float, text: str) -> None:
    """Record when the job ran."""
    del text
    program.record(due_s)


def _enqueue(due_s: float, delay_s: float) -> None:
    job.send_with_options(args=(due_s, program.TEXT), delay=round(delay_s * 1000) or None)


def _work() -> None:
    if program.IS_TUNED:
        os.environ["dramatiq_worker_timeout"] = str(round(program.POLL_S * 1000))  # noqa: SIM112
    os.execv(sys.executable, [sys.executable, "-m", "dramatiq", __name__])


def main() -> None:
    """Run the command that the program was given."""
    match program.command():
        case "work":
            _work()
        case "enqueue":
            program.enqueue_all(_enqueue)
