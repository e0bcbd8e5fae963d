"""The driver of a Celery worker with threads and late acks; see README.md."""

import json
import os
import sys
from types import SimpleNamespace

import python_driver
from celery import Celery, exceptions

from chronosdb.client import Reject

given = json.loads(sys.argv[1])
app = Celery(broker=f"chronos://{given['native']}?timeout=60s")
app.conf.update(
    task_default_queue=given["topic"],
    task_acks_late=True,
    worker_enable_remote_control=False,
)


@app.task(name="job", bind=True)
def job(task, payload):
    attempt = 1 + task.request.delivery_info["redelivered"]
    event = SimpleNamespace(payload=payload.encode(), message_id=task.request.id, attempt=attempt)
    try:
        python_driver.in_thread(event)
    except Reject as error:
        raise exceptions.Reject(str(error), requeue=False) from None


os.dup2(2, 1)  # Celery's own output must not get between the reports.
app.worker_main(["worker", "--pool=threads", f"--concurrency={given['concurrency']}"])
