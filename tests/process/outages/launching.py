"""Runs the applications in `programs` as processes."""

import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import trio

from tests.process.outages.records import Job

PROGRAMS: Final = Path(__file__).with_name("programs")
_PYTHON: Final = (sys.executable, "-m")
#: The commands of the consumers that are written in Python.
COMMANDS: Final = {
    "python": [*_PYTHON, "python_worker"],
    "celery": [*_PYTHON, "celery", "-A", "celery_site", "worker", "-P", "threads", "-c", "16"],
    "django": [*_PYTHON, "django", "chronos_worker", "--concurrency", "16"],
    "kafka": [*_PYTHON, "kafka_consumer"],
}
PRODUCER: Final = [*_PYTHON, "producer"]


def python(name: str) -> list[str]:
    """Return the command of a Python program."""
    return [*_PYTHON, name]


def typescript(name: str, package: Path) -> list[str]:
    """Return the command of a program that uses the built TypeScript client."""
    return ["node", str(PROGRAMS / f"{name}.mjs"), str(package)]


async def enqueue(producer: trio.Process, jobs: list[Job]) -> None:
    """Have the producer give the jobs to Celery and to Django."""
    assert producer.stdin is not None
    assert producer.stdout is not None
    await producer.stdin.send_all(json.dumps(jobs).encode() + b"\n")
    assert await producer.stdout.receive_some(), "the producer has failed; see its log"


@asynccontextmanager
async def program(
    folder: Path, name: str, command: list[str], settings: dict[str, Any]
) -> AsyncIterator[trio.Process]:
    """Run a program in `folder`, with the settings that `programs/jobs.py` reads."""
    environment = os.environ | {
        "OUTAGES": json.dumps(settings),
        "PYTHONPATH": os.pathsep.join([str(PROGRAMS), os.environ.get("PYTHONPATH", "")]),
        "DJANGO_SETTINGS_MODULE": "django_settings",
    }
    with (folder / f"{name}.log").open("wb") as log:
        process = await trio.lowlevel.open_process(
            command,
            cwd=folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE if name == "producer" else log,
            stderr=log,
        )
    try:
        yield process
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
