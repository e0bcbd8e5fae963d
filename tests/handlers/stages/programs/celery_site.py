"""A Celery application. It sets only what the program's options name."""

import jobs
from celery import Celery, signals

app = Celery("generator", broker=jobs.SETTINGS["broker"])
if jobs.SETTINGS["broker"].startswith("chronos"):
    app.conf.broker_transport_options = {one: jobs.SETTINGS[one] for one in ("fair", "partitions")}
_SETTINGS = {
    "concurrency": "worker_concurrency",
    "prefetch": "worker_prefetch_multiplier",
    "acks_late": "task_acks_late",
    "events": "worker_send_task_events",
}
app.conf.update({_SETTINGS[name]: value for name, value in jobs.OPTIONS.items()})
signals.worker_ready.connect(lambda **_: jobs.log("ready", "-"), weak=False)


@app.task(name="handle")
def handle(token):
    jobs.run_task(token)
