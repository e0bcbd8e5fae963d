"""The measured calls. A row takes a `Site`, prepares, and returns the function to measure.

A row's name is its operation, and after a colon the option by which it differs from the row
without one. The rows in `MANY` name as many events as the site's shape says. The rows of the
client and the HTTP API are in `tests/public/table.py`, and those of the integrations are here.
"""

from datetime import timedelta
from functools import partial as p

from django.utils import timezone

from chronosdb.contrib import outbox
from chronosdb.contrib.celery import through_outbox
from tests.costs.operations.calls import REUSES
from tests.costs.operations.sites import LATER, T
from tests.public.table import calls


def _relayed(write, s):
    write(s)
    return s.relay


def _outbox_events(s, **options):
    for name in s.fired() if options else [s.name() for _ in range(s.shape.ids)]:
        outbox.publish(s.sql, T, b"", message_id=name, **options)


def _outbox_tasks(s, **options):
    with through_outbox(s.sql):
        for _ in range(s.shape.ids):
            s.app.send_task("job", **options)


def _resend(s):
    s.app.send_task("job", task_id=(name := s.name()), countdown=LATER)
    return p(s.app.send_task, "job", task_id=name, countdown=LATER)


def _purge(s):
    s.app.send_task("job", queue="purged")
    connection = s.stack.enter_context(s.app.connection_for_write())
    s.stack.callback(connection.default_channel.queue_delete, "purged")
    return p(connection.default_channel.queue_purge, "purged")


MANY = calls("many") | {
    "outbox.publish": p(_relayed, _outbox_events),
    **{
        f"outbox.publish: {name}": p(_relayed, p(_outbox_events, **one))
        for name, one in REUSES.items()
    },
    "outbox.cancel": p(_relayed, lambda s: [outbox.cancel(s.sql, T, n) for n in s.pending()]),
    "outbox.reschedule": p(
        _relayed, lambda s: [outbox.reschedule(s.sql, T, n, after=LATER) for n in s.pending()]
    ),
    "celery.through_outbox": p(_relayed, _outbox_tasks),
    "celery.through_outbox: countdown": p(_relayed, p(_outbox_tasks, countdown=LATER)),
    "celery.revoke": lambda s: p(s.app.control.revoke, s.tasks(countdown=LATER)),
    "celery.revoke: due tasks": lambda s: p(s.app.control.revoke, s.tasks()),
}

FRAMEWORKS = {
    "django.enqueue": lambda s: s.jobs.echo.enqueue,
    "django.enqueue: run_after": lambda s: (
        s.jobs.echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue
    ),
    "django.enqueue: priority": lambda s: s.jobs.echo.using(priority=50).enqueue,
    "django.get_result": lambda s: p(s.jobs.echo.get_result, s.jobs.echo.enqueue().id),
    "celery.send_task": lambda s: p(s.app.send_task, "job"),
    "celery.send_task: countdown": lambda s: p(s.app.send_task, "job", countdown=LATER),
    "celery.send_task: own id": lambda s: p(
        s.app.send_task, "job", countdown=LATER, task_id=s.name()
    ),
    "celery.send_task: own id again": _resend,
    "celery.send_task: expires": lambda s: p(s.app.send_task, "job", expires=LATER),
    "celery.send_task: exchange": lambda s: p(s.app.send_task, "job", exchange=T, routing_key=T),
    "celery.broadcast": lambda s: p(s.app.control.broadcast, "heartbeat"),
    "celery.purge": _purge,
    "celery.send_task: priority": lambda s: p(s.app.send_task, "job", priority=9),
}

ROWS = calls("costs") | MANY | FRAMEWORKS
