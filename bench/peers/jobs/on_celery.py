"""The jobs of `pieces/jobs.py` on Celery and Redis.

The tuned case has a finer timer, and the prefetching that Celery's guide advises for short tasks.
"""

from datetime import UTC, datetime

from celery import Celery

from bench.peers.jobs import program

app = Celery(broker=f"redis://{program.ADDRESS}")
if program.IS_TUNED:
    app.conf.update(worker_timer_precision=program.POLL_S, worker_prefetch_multiplier=128)


@app.task(name="job")
def job(due_s: float, text: str) -> None:
    """Record when the job ran."""
    del text
    program.record(due_s)


def _enqueue(due_s: float, delay_s: float) -> None:
    eta = datetime.fromtimestamp(due_s, UTC) if delay_s else None
    job.apply_async((due_s, program.TEXT), eta=eta)


def main() -> None:
    """Run the command that the program was given."""
    match program.command():
        case "work":
            app.worker_main(["worker"])
        case "enqueue":
            program.enqueue_all(_enqueue)
