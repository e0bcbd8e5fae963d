"""The jobs of `pieces/jobs.py` on ChronosDB, with default settings."""

import asyncio
from datetime import UTC, datetime
from typing import Any

from bench.peers.jobs import program
from chronosdb.client import Worker, connect

worker = Worker()


@worker.handler("jobs", group="bench", concurrency=program.CONCURRENCY)
async def job(body: dict[str, Any]) -> None:
    """Record when the job ran."""
    program.record(body["due_s"])


async def _main() -> None:
    async with connect(program.ADDRESS) as db:

        async def enqueue(due_s: float, delay_s: float) -> None:
            at = datetime.fromtimestamp(due_s, UTC) if delay_s else None
            await db.publish("jobs", json={"due_s": due_s, "text": program.TEXT}, at=at)

        match program.command():
            case "setup":
                await db.create_topic("jobs")
            case "work":
                await worker.run(db)
            case "enqueue":
                await program.enqueue_all_async(enqueue)


def main() -> None:
    """Run the command that the program was given."""
    asyncio.run(_main())
