"""The shop's work beside a fault. "state.json" gets the number of tasks that ran within a minute."""

import json
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from django.db import OperationalError, connection, transaction

from tests.contrib.django_shop import tasks
from tests.contrib.django_shop.models import Order
from tests.support.waiting import blocking_until as until

PILE = 600


def _await_the_fault():
    connection.close()
    print("ready")  # noqa: T201
    until(Path("go").exists, 240)


def _report(count):
    """Wait for the tasks, and note how long that took after the last was enqueued."""
    done = Order.objects.filter(kind="done").count
    began_s = time.monotonic()
    with suppress(AssertionError):
        until(lambda: done() >= count or time.sleep(0.05), 60)
    state = {"done": done(), "of": count, "seconds": round(time.monotonic() - began_s, 1)}
    Path("state.json").write_text(json.dumps(state))


def pile_up():
    with transaction.atomic():
        tasks.note.enqueue("leaves an empty page")
        transaction.set_rollback(True)
    connection.cursor().execute("ANALYZE")
    with transaction.atomic():
        for _ in range(PILE):
            tasks.note.enqueue("done")


def await_the_pile():
    _await_the_fault()
    _report(PILE)


def serve_requests():
    first = tasks.note.enqueue("first")
    until(lambda: first.refresh() or first.is_finished, 120)
    time.sleep(1.5)  # Each of the twin's workers has then polled.
    _await_the_fault()
    for _ in range(100):
        time.sleep(0.03)
        with suppress(OperationalError), transaction.atomic():
            Order.objects.count()
            time.sleep(0.005)
            tasks.note.enqueue("done")
    _report(100)


def use_shared_clients():
    _await_the_fault()
    with transaction.atomic():
        for page in range(100):
            import_module("tests.contrib.django_shop.shared_clients").warm.enqueue(page)
    _report(100)
