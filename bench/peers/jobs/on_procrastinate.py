"""The jobs of `pieces/jobs.py` on Procrastinate and PostgreSQL.

An idle worker looks for due jobs every five seconds. The tuned case shortens that interval.
"""

import asyncio
from datetime import UTC, datetime

from procrastinate import App, PsycopgConnector

from bench.peers.jobs import program

app = App(connector=PsycopgConnector(conninfo=program.postgres_url()))


@app.task(name="job")
async def job(due_s: float, text: str) -> None:
    """Record when the job ran."""
    del text
    program.record(due_s)


async def _enqueue(due_s: float, delay_s: float) -> None:
    at = datetime.fromtimestamp(due_s, UTC) if delay_s else None
    await job.configure(schedule_at=at).defer_async(due_s=due_s, text=program.TEXT)


async def _main() -> None:
    async with app.open_async():
        match program.command():
            case "setup":
                await app.schema_manager.apply_schema_async()
            case "work":
                tuning = {"fetch_job_polling_interval": program.POLL_S} if program.IS_TUNED else {}
                await app.run_worker_async(concurrency=program.CONCURRENCY, **tuning)
            case "enqueue":
                await program.enqueue_all_async(_enqueue)


def main() -> None:
    """Run the command that the program was given."""
    asyncio.run(_main())
