"""The driver of the Python client; see README.md. Its first argument is "async" or "def"."""

import asyncio
import json
import os
import signal
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from chronosdb.client import ChronosError, Reject, Worker, connect, sync

tenant = ContextVar("tenant", default=None)
turns = defaultdict(asyncio.Lock)
reports = os.dup(1)


class Panic(BaseException):
    """As raised by a Rust extension."""


def say(*words):
    os.write(reports, json.dumps(words).encode() + b"\n")


def pauses(event):
    """Handle an event, and yield the seconds for which to sleep on the way."""
    job = json.loads(bytes(event.payload))
    say("start", event.message_id, event.attempt, tenant.get())
    if "tenant" in job:
        tenant.set(job["tenant"])
    time.sleep(job.get("block", 0))
    yield job.get("sleep", 0)
    while not Path(job.get("until", "/")).exists():
        yield job.get("every", 0.02)
    match job.get("then"):
        case "crash":
            signal.raise_signal(signal.SIGKILL)
        case "hang":
            yield 86_400
        case "fail":
            raise RuntimeError("as asked")
        case "panic":
            raise Panic("as asked")
        case "reject":
            raise Reject("as asked")
    say("end", event.message_id)


async def on_loop(event):
    for seconds in pauses(event):
        await asyncio.sleep(seconds)


def in_thread(event):
    for seconds in pauses(event):
        time.sleep(seconds)


@contextmanager
def reporting(name):
    try:
        yield
    except ChronosError:
        say("refused", name)
    else:
        say("published", name)


async def publish(db, topic, event):
    name = event.pop("id")
    with reporting(name):
        async with turns[event["key"]]:  # Publishes of different tasks have no order.
            await db.publish(topic, json={}, message_id=name, **event)


async def cancel(db, topic, name):
    say((await db.cancel(topic, name, key=name)).outcome, name)


def call_in_bulk(given):
    """Use the blocking client from many threads, and through a publisher."""
    topic = given["topic"]
    names = [str(number) for number in range(given.get("cancel", 0))]
    with sync.connect(given["native"], timeout=60) as db, ThreadPoolExecutor(200) as threads:
        cancels = threads.map(lambda name: db.cancel(topic, name, key=name), names)
        with db.publisher(topic, linger="1h") as publisher:  # The events are to be one batch.
            sent = {}
            for event in given["publish"]:
                name = event.pop("id")
                sent[name] = publisher.send(json={}, message_id=name, **event)
            with suppress(ChronosError):
                publisher.flush()
            for name, handle in sent.items():
                with reporting(name):
                    handle.result()
        for name, result in zip(names, cancels, strict=True):
            say(result.outcome, name)


async def main(kind, given):
    if kind == "def" and given.get("bulk"):
        await asyncio.to_thread(call_in_bulk, given)
        return
    async with connect(given["native"], timeout=60) as db:
        if "publish" in given:
            await asyncio.gather(
                *(cancel(db, given["topic"], str(n)) for n in range(given.get("cancel", 0))),
                *(publish(db, given["topic"], one) for one in given["publish"]),
            )
            return
        worker = Worker(grace=given["grace"])
        options = {name: given[name] for name in ("concurrency", "mode", "timeout")}
        worker.handler(given["topic"], group="g", **options)(
            in_thread if kind == "def" else on_loop
        )
        await worker.run(db)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], json.loads(sys.argv[2])))
