"""The files in which the applications note what they have done, with one line for each fact."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import trio

from tests.process.harness import now_ms
from tests.support.webhooks import Call

Job = dict[str, Any]


class Start(NamedTuple):
    """A handler has begun a job. Celery knows only whether the attempt is the first."""

    consumer: str
    job: str
    at_ms: int
    attempt: int


class Request(NamedTuple):
    """A call has returned to an application. `error` is empty if it succeeded."""

    entrance: str
    #: The job that it published, or None for a worker's request.
    job: str | None
    began_ms: int
    ended_ms: int
    error: str

    @property
    def took_ms(self) -> int:
        return self.ended_ms - self.began_ms


def read_starts(folder: Path) -> list[Start]:
    rows = map(str.split, _read_lines(folder / "starts"))
    return [Start(consumer, job, int(at_ms), int(n)) for consumer, job, at_ms, n in rows]


def read_requests(folder: Path) -> list[Request]:
    return [Request(*json.loads(line)) for line in _read_lines(folder / "requests")]


def _read_lines(file: Path) -> list[str]:
    """Return the complete lines of a file that may be growing, or may not exist yet."""
    return file.read_text().split("\n")[:-1] if file.exists() else []


async def run_webhook_job(folder: Path, call: Call) -> int:
    """Do for the webhook what `programs/jobs.py` does."""
    job = json.loads(call.body)
    with (folder / "starts").open("a") as starts:
        starts.write(f"webhook {job['id']} {now_ms()} {call.headers['chronos-attempt']}\n")
    await trio.sleep(job.get("seconds", 0))
    while job["gate"] and not (folder / job["gate"]).exists():  # noqa: ASYNC110
        await trio.sleep(0.1)
    return 204
