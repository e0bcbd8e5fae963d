"""The task of `django_driver.py`."""

from types import SimpleNamespace

import python_driver
from django_tasks import task


@task(takes_context=True)
def job(context, name, payload):
    event = SimpleNamespace(payload=payload.encode(), message_id=name, attempt=context.attempt)
    python_driver.in_thread(event)
