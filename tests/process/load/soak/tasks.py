"""The soak's typed tasks: their worker, their callers, and the check of the history that both write.

A planned restart repeats no job and fails no call (I44), and a success has its result (I45).
"""

import asyncio
import json
import os
import sys
from collections import defaultdict
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any, Final

import trio

from chronosdb.client import Client
from chronosdb.tasks import JobFailed, Tasks, current_event, progress, transaction

HISTORY: Final = "tasks.jsonl"
WORKER: Final = [sys.executable, "-P", __file__]
#: The attempts that a job of each kind needs. Each round sends one of each.
_ATTEMPTS: Final = {"quick": 1, "slow": 1, "retried": 2, "failing": 2}
#: A slow job lasts longer than a handover, so that each restart meets one.
_SLOW_S: Final = 2
_PATIENCE_S: Final = 120
_SHOWN_MAX: Final = 10

jobs = Tasks("soak")


@dataclass
class Done:
    """A result, which names the attempt that has returned it."""

    id: str
    attempt: int


def _write(history: Path, **line: object) -> None:
    with history.open("a") as file:
        file.write(json.dumps(line) + "\n")


def _note_start() -> Done:
    event = current_event()
    _write(Path(HISTORY), f="start", id=event.message_id, attempt=event.attempt)
    return Done(event.message_id, event.attempt)


@jobs.task(max_attempts=2, backoff=0.1)
async def work(kind: str) -> Done:
    done = _note_start()
    if kind == "failing" or done.attempt < _ATTEMPTS[kind]:
        raise ValueError("as planned")
    if kind == "slow":
        await progress({"id": done.id})
        await asyncio.sleep(_SLOW_S)
    else:  # The slow job's result is thus reported, and the others' are committed.
        next_step.using(message_id=f"{done.id}/next").send_in(transaction())
    return done


@jobs.task
def next_step() -> None:
    _note_start()


async def send_and_wait(db: Client, history: Path, number: int) -> None:
    """Send a job of each kind, and record what its two waiters and then its status have seen."""

    async def follow(kind: str) -> None:
        name = f"{kind}-{number}"
        seen: list[object] = []

        async def wait_by_id() -> None:
            story = await db.wait(work.topic, name, timeout=_PATIENCE_S)
            result = story.of("tasks").result
            seen.append(list(result.values()) if result else story.status)

        try:
            job = await work.using(message_id=name).send(kind)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait_by_id)
                try:
                    seen.append(astuple(await job.result(_PATIENCE_S)))
                except JobFailed as failure:
                    seen.append(failure.state)
            status = await job.status()
            seen.append(astuple(status.result) if status.result else status.state)
        finally:
            _write(history, f="ended", id=name, kind=kind, seen=seen)

    async with trio.open_nursery() as nursery:
        for kind in _ATTEMPTS:
            nursery.start_soon(follow, kind)


def problems(history: list[dict[str, Any]]) -> list[str]:
    """Describe each job that has started too often or too seldom, or whose callers saw a wrong end."""
    starts = defaultdict(list)
    for line in history:
        if line["f"] == "start":
            starts[line["id"]].append(line["attempt"])
    ends = [line for line in history if line["f"] == "ended"]
    found = [] if ends else ["no job of a task has ended"]
    for line in ends:
        name = line["id"]
        attempts = _ATTEMPTS[line["kind"]]
        end = "failed" if line["kind"] == "failing" else [name, attempts]
        if line["seen"] != [end] * 3:
            found.append(f"I45: the callers of job {name} saw {line['seen']}, and not {end}")
        has_next = line["kind"] in {"quick", "retried"}
        for job, count in ((name, attempts), (f"{name}/next", int(has_next))):
            if starts[job] != list(range(1, count + 1)):
                found.append(f"I44: job {job} needs {count} attempts, and started {starts[job]}")
    return found


async def judge(history: Path) -> list[str]:
    """Return the first problems of a history, once the last next steps have had time to start."""
    await trio.Path(history).touch()
    for _ in range(30):
        lines = (await trio.Path(history).read_text()).splitlines()
        if not (found := problems([json.loads(line) for line in lines])):
            break
        await trio.sleep(1)
    return found[:_SHOWN_MAX]


async def _serve(settings: dict[str, Any]) -> None:
    login = {"tls": settings["ca"], "token": settings["token"], "timeout": 60}
    async with jobs.running(settings["servers"], **login):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_serve(json.loads(os.environ["OUTAGES"])))
