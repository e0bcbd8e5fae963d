"""An ordinary user's program, for empty nodes. It uses what is new since the release before.

program.py NODE NODE_HTTP
"""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from importlib.util import find_spec
from typing import Any

from chronosdb.client import Delivery, Worker, connect

#: The limit of every wait, in seconds. Nothing here depends on the machine's speed.
PATIENCE = 240
DJANGO_PROJECT = """
import asyncio, importlib, os, signal, django, django.conf, django.core.management

backport = ["django_tasks"] if django.VERSION < (6,) else []
backend = {"BACKEND": "chronosdb.contrib.django.ChronosBackend", "OPTIONS": {"timeout": 240}}
django.conf.settings.configure(
    INSTALLED_APPS=[*backport, "chronosdb.contrib.django"], TASKS={"default": backend}
)
django.setup()


@importlib.import_module(backport[0] if backport else "django.tasks").task
async def export():
    try:
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.sleep(240)
    finally:
        await asyncio.sleep(0)
        print("cleaned up", flush=True)


export.enqueue()
django.core.management.call_command("chronos_worker", "--async-cancel", "--grace", "1")
"""


async def cleaning_up(address: str) -> None:
    """A stopped handler may await in its cleanup, and each call can have its own task."""
    worker = Worker(task_per_call=True)
    started = asyncio.Event()
    tasks = []
    cleanups = []

    @worker.handler("films", group="g", timeout=PATIENCE)
    async def encode(event: Delivery) -> None:
        tasks.append(asyncio.current_task())
        assert not event.is_stopping
        assert not event.has_seen_stop
        if event.message_id == "short":
            worker.stop()
            return
        try:
            started.set()
            await asyncio.sleep(PATIENCE)
        finally:
            await asyncio.sleep(0.01)
            cleanups.append(event.is_stopping)

    async with connect(address, timeout=PATIENCE) as db, asyncio.timeout(PATIENCE):
        await db.create_topic("films")
        for name in ("long", "short"):
            await db.publish("films", b"", message_id=name)
        work = asyncio.create_task(worker.run(db))
        await started.wait()
        await db.cancel("films", "long", running=True)
        await work
    assert cleanups == [True], cleanups
    assert len(set(tasks)) == 2, tasks


async def pinning(address: str) -> None:
    """A pinned event stays with its consumer through a pause."""
    async with connect(address, timeout=PATIENCE) as db, asyncio.timeout(PATIENCE):
        await db.create_topic("orders")
        await db.publish("orders", b"", message_id="a")
        async with db.consume("orders", group="g", mode="shared", slots=2, reserves=True) as events:
            while not (reserved := await events.poll(1, reserve=True)):
                await asyncio.sleep(0.05)
            assert reserved[0].pin()
            await db.pause_group("orders", "g")
            await asyncio.sleep(0.5)
            assert await reserved[0].start()
            await reserved[0].ack()
        assert (await db.story("orders", "a")).of("g").state == "acked"


def over_http(address: str) -> None:
    """A change with a partition and an offset reaches only that one of an id's events."""

    def api(method: str, route: str, body: Any = None) -> tuple[int, Any]:
        with closing(HTTPConnection(address, timeout=PATIENCE)) as http:
            headers = {} if body is None else {"content-type": "application/json"}
            text = None if body is None else json.dumps(body)
            http.request(method, f"/api/v1/topics/web{route}", text, headers)
            answer = http.getresponse()
            return answer.status, json.loads(answer.read() or "null")

    api("PUT", "", {})
    for version in (0, 1):
        api("POST", "/events", {"id": "a", "json": version, "after": "1d", "replace": True})
    assert api("DELETE", "/events/a?partition=0&offset=0")[0] == 404
    assert api("GET", "/events/a")[1]["state"] == "pending"
    assert api("DELETE", "/events/a?partition=0&offset=1")[1]["outcome"] == "cancelled"


def with_django(address: str) -> None:
    if not (find_spec("django") and (find_spec("django_tasks") or find_spec("django.tasks"))):
        print("skipped: the program's Django project; it needs Django with Tasks")
        return
    command = [sys.executable, "-c", DJANGO_PROJECT]
    variables = {"CHRONOS_SERVER": address}
    done = subprocess.run(
        command,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert "cleaned up" in done.stdout, done.stderr[-1500:]


if __name__ == "__main__":
    node, node_http = sys.argv[1:3]
    asyncio.run(cleaning_up(node))
    asyncio.run(pinning(node))
    over_http(node_http)
    with_django(node)
