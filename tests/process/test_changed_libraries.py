"""A changed private name of anyio or asyncio never makes a worker ack a cancelled job (I37)."""

import shutil
import subprocess
import sys
from pathlib import Path

import anyio
import pytest

pytestmark = pytest.mark.long

PROGRAM = """
import sys, time
sys.path.insert(0, sys.argv[1])
import anyio
from chronosdb.client import Worker, connect
from chronosdb.client.runtime import contexts
from chronosdb.client.worker import internals

exec(sys.argv[2])

async def passing(job, call_next):
    await call_next()

async def run(*middleware):
    def report(call):
        print(call.outcome)

    worker = Worker()
    for layer in middleware:
        worker.middleware(layer)

    @worker.handler("t", group="g", timeout=0.1)
    async def job(event):
        if event.message_id == "slow" and event.attempt == 1:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(anyio.sleep, 60)
                await anyio.to_thread.run_sync(time.sleep, 0.3)

    async with connect(sys.argv[3]) as db:
        await db.create_topic("t")
        for name in ("slow", "quick"):
            await db.publish("t", b"", message_id=name)
        await worker.run(db, max_events=2, on_call=report)
        await db.delete_topic("t")

anyio.run(run)
anyio.run(run, passing)
"""


@pytest.mark.parametrize(
    ("old", "new", "statement"),
    [
        ("", "", ""),
        ("\nclass TaskGroup(", "\nclass Renamed(", ""),
        ("exc_val", "error_value", ""),
        ("_child_scopes", "_children", ""),
        ("_host_task", "_host", ""),
        ("_task_states", "_states", ""),
        ("", "", "internals.waiter_of = lambda task: task._renamed"),
        ("", "", "contexts._WRAPPERS = contexts._WRAPPERS[:-1]"),
    ],
)
def test_a_job_whose_work_was_cancelled_times_out(server, tmp_path, old, new, statement):
    copy = shutil.copytree(Path(anyio.__file__).parent, tmp_path / "changed" / "anyio")
    backend = copy / "_backends/_asyncio.py"
    alias = "\nTaskGroup = Renamed\n" * ("Renamed" in new)
    backend.write_text(backend.read_text().replace(old, new) + alias)
    command = [sys.executable, "-c", PROGRAM, copy.parent, statement, server]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.stdout.split() == ["timeout", "ok"] * 2, result.stderr
    assert result.stderr.count("does not recognize") == bool(old or statement)
