"""A Celery app and a `Worker` with the same job. As a program, it publishes jobs for both.

It runs in the directory where it keeps its notes. Long jobs, and publishing, last until a file
`gate` appears there.
"""

import os
import time
from itertools import count
from pathlib import Path

from celery import Celery

from chronosdb.client import Worker, sync

SERVER = os.environ["CHRONOS_SERVER"]
CA = os.environ["CHRONOS_TLS_CA"]
TOKEN = Path(os.environ["CHRONOS_TOKEN_FILE"]).read_text().strip()
GATE = Path("gate")

app = Celery(broker=f"chronos://:{TOKEN}@{SERVER}?tls_ca={CA}")
app.conf.update(task_default_queue="tasks", task_acks_late=True)
worker = Worker()


def note(kind, name):
    with Path(kind).open("a") as file:
        file.write(f"{name}\n")


@app.task(name="job")
def job(name):
    note("started", name)
    while "long" in name and not GATE.exists():
        time.sleep(0.5)
    note("ended", name)


@worker.handler("jobs", group="g", concurrency=32, timeout="1h")
def handle(event):
    job.run(event.message_id)


if __name__ == "__main__":
    with sync.connect(SERVER, tls=CA, token=TOKEN) as db:
        for number in count():
            own = f"{'long' if number < 12 else 'short'}-{number}"
            db.publish("jobs", b"", message_id=own)
            note("published", own)
            job.delay(f"celery-{own}")
            note("published", f"celery-{own}")
            if GATE.exists():
                break
            time.sleep(0.2)
