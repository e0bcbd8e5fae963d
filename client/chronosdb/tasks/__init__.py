"""Typed tasks: functions that run later, on a worker, with retries and a result.

Example::

    jobs = Tasks("bookings")

    @jobs.task(max_attempts=6)
    async def pay(booking: str, cents: int) -> Receipt: ...

    async with jobs.running():
        job = await pay.send("b1", 95)
        receipt = await job.result(timeout=30)

A task is a topic with one group and one handler of a `chronosdb.client.Worker`.
"""

from chronosdb.tasks.app import Tasks
from chronosdb.tasks.calls import current_event, progress, transaction
from chronosdb.tasks.job import Job, JobFailed, JobTimeout, Status
from chronosdb.tasks.options import SendOptions, TaskOptions
from chronosdb.tasks.task import Sender, Task

__all__ = [
    "Job",
    "JobFailed",
    "JobTimeout",
    "SendOptions",
    "Sender",
    "Status",
    "Task",
    "TaskOptions",
    "Tasks",
    "current_event",
    "progress",
    "transaction",
]
