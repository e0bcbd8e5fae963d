"""A worker, a blocking loop or a consumer of batches. It also runs with the client of the last release."""

import asyncio
import signal
import time
from contextlib import contextmanager, suppress

import jobs

from chronosdb.client import ChronosError, Reject, Worker, connect, sync

SETTINGS = jobs.SETTINGS


def handle(event, payload: str):
    if then := jobs.run(payload, can_fail=True, sleep=event.wait_for_stop):
        raise (Reject if then == "reject" else RuntimeError)("as asked")


async def work():
    worker = Worker()
    worker.handler(SETTINGS["topic"], group=SETTINGS["group"], **jobs.OPTIONS)(handle)
    async with connect(SETTINGS["servers"]) as db:
        jobs.log("ready", "-")
        await worker.run(db)


@contextmanager
def subscription():
    options = {"group": SETTINGS["group"], "mode": SETTINGS["mode"], **jobs.OPTIONS}
    with (
        sync.connect(SETTINGS["servers"]) as db,
        db.consume(SETTINGS["topic"], **options) as events,
    ):
        signal.signal(signal.SIGTERM, lambda *_: events.close())
        jobs.log("ready", "-")
        yield events


def loop():
    with subscription() as events:
        for event in events:
            event.keep_alive()
            jobs.run(event.payload.decode())
            event.ack_nowait()


def write_batches():
    with subscription() as events:
        for batch in events.batches():
            names = jobs.names_in(event.payload.decode() for event in batch)
            jobs.log("start", *names)
            time.sleep(0.3)
            jobs.log("end", *names)
            with suppress(ChronosError):  # The client goes on trying.
                batch.ack()


if SETTINGS["kind"] == "batches":
    write_batches()
elif SETTINGS["kind"] == "blocking":
    loop()
else:
    asyncio.run(work())
