"""One workload for each of Celery's popular libraries, set up as that library's manual says.

Each task notes the labels that it was sent with. Only the tests' child processes import this.
"""

import asyncio
import datetime as dt
import sys
import time
from pathlib import Path

# The folder comes last, so that the environment's own versions win.
sys.path.append(str(Path(sys.prefix, "celery-neighbours")))

from celery.worker.request import Request
from celery_aio_pool.pool import AsyncIOPool  # noqa: F401 - the workers' pool "custom"

_WORK_S = 0.2


def install(app, library, note):
    """Define the task "work" with a library, and return a function that sends it with a label."""

    def work(label):
        note(label)
        time.sleep(_WORK_S)

    return _LIBRARIES[library](app, work, note)


def _batches(app, _work, note):
    from celery_batches import Batches  # noqa: PLC0415 - it would keep the asyncio pool from working

    app.conf.worker_prefetch_multiplier = 0

    @app.task(name="work", base=Batches, flush_every=100, flush_interval=10)
    def count(requests):
        for request in requests:
            note(request.args[0])

    return count.delay


def _singleton(app, work, _note):
    from celery_singleton import Singleton  # noqa: PLC0415

    task = app.task(name="work", base=Singleton)(work)

    def send_twice(label):
        assert task.delay(label).id == task.delay(label).id

    return send_twice


def _redbeat(app, work, _note):
    from redbeat import RedBeatSchedulerEntry, schedules  # noqa: PLC0415

    app.conf.beat_scheduler = "redbeat.RedBeatScheduler"
    app.conf.update(beat_max_loop_interval=1, redbeat_lock_timeout=60)
    app.task(name="work")(work)

    def schedule(label):
        once = schedules.rrule(
            "SECONDLY", dtstart=app.now() + dt.timedelta(seconds=8 + int(label) // 20), count=1
        )
        RedBeatSchedulerEntry(label, "work", once, args=[label], app=app).save()

    return schedule


def _aio_pool(app, _work, note):
    @app.task(name="work")
    async def work(label):
        note(label)
        await asyncio.sleep(_WORK_S / 2)

    return work.delay


class LoggingRequest(Request):
    """A request class like the one in Celery's manual."""

    def on_timeout(self, soft, timeout):
        super().on_timeout(soft, timeout)
        sys.stderr.write(f"{self.id} has timed out\n")


def _own_request(app, work, _note):
    return app.task(name="work", Request=LoggingRequest)(work).delay


_LIBRARIES = {
    "celery-batches": _batches,
    "celery-singleton": _singleton,
    "celery-redbeat": _redbeat,
    "celery-aio-pool": _aio_pool,
    "own-request": _own_request,
}
