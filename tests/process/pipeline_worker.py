"""A worker process for all stages of the pipeline: `pipeline_worker SERVERS HISTORY_FILE`."""

import sys
import time
from contextlib import AbstractContextManager
from itertools import count
from pathlib import Path

import anyio

from chronosdb.client import Delivery, Worker, connect
from tests.proof import pipeline
from tests.proof.history import Recorder, recording


def history(path: Path) -> AbstractContextManager[Recorder]:
    """Open a history that survives a kill, and that can be merged with others by time."""
    return recording(path, time.monotonic_ns, lambda: time.time_ns() // 1_000_000, flush=True)


async def _work(servers: str, recorder: Recorder, name: str) -> None:
    worker = Worker()
    numbers = count()

    def register(stage: str) -> None:
        @worker.handler(stage, group=pipeline.GROUP, concurrency=8)
        async def handle(event: Delivery) -> None:
            await anyio.sleep(0.02)  # Work, so that every kill interrupts some.
            unique = f"{name}.{next(numbers)}"
            await pipeline.advance(event.transaction(), recorder, unique, stage, [event])

    for stage in pipeline.STAGES:
        register(stage)
    async with connect(servers) as db:
        await worker.run(db)


if __name__ == "__main__":
    with history(Path(sys.argv[2])) as opened:
        anyio.run(_work, sys.argv[1], opened, Path(sys.argv[2]).stem)
