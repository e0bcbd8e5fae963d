"""The jobs of `pieces/jobs.py` on Oban and PostgreSQL.

Oban's *stager* makes due jobs available once a second. The tuned case shortens that interval.
"""

import asyncio
from datetime import UTC, datetime

from oban import Job, Oban, schema, worker

from bench.peers.jobs import program


@worker(queue="default")
class Record:
    """The job, which records when it ran."""

    async def process(self, job: Job) -> None:
        program.record(job.args["due_s"])


async def _work(pool: object) -> None:
    stager = {"interval": program.POLL_S} if program.IS_TUNED else None
    async with Oban(pool=pool, queues={"default": program.CONCURRENCY}, stager=stager):
        await asyncio.Event().wait()


async def _enqueue(pool: object) -> None:
    oban = Oban(pool=pool)

    async def enqueue(due_s: float, delay_s: float) -> None:
        options = {"scheduled_at": datetime.fromtimestamp(due_s, UTC)} if delay_s else {}
        await oban.enqueue(Record.new({"due_s": due_s, "text": program.TEXT}, **options))

    await program.enqueue_all_async(enqueue)


async def _main() -> None:
    commands = {"setup": schema.install, "work": _work, "enqueue": _enqueue}
    pool = await Oban.create_pool(program.postgres_url())
    try:
        await commands[program.command()](pool)
    finally:
        await pool.close()


def main() -> None:
    """Run the command that the program was given."""
    asyncio.run(_main())
