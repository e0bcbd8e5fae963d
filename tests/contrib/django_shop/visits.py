"""The shop's work, in a process of its own. Each function writes its findings to "state.json"."""

import datetime as dt
import json
import re
import time
from collections import Counter
from contextlib import suppress
from itertools import cycle, product
from pathlib import Path

from django.conf import settings
from django.core.cache import caches
from django.db import transaction
from django.test import Client
from django.utils import timezone

from tests.contrib.django_shop import tasks
from tests.contrib.django_shop.models import Order
from tests.support.waiting import blocking_until as until

_lanes = (
    {"queue_name": queue, "priority": priority}
    for queue, priority in cycle(product(settings.TASKS["default"]["QUEUES"], (-1, 0, 1)))
)


def _value(result):
    until(lambda: result.refresh() or result.is_finished, 60)
    if result.status == "FAILED":
        return result.errors[-1].exception_class.__name__
    return result.return_value


def _run(task, *calls):
    """Run a task with each list of arguments, in all queues and priorities. Count the outcomes."""
    results = [task.using(**next(_lanes)).enqueue(*arguments) for arguments in calls]
    return Counter(str(_value(one)) for one in results)


def _confirmed(*kinds):
    while tasks.placed:
        _value(tasks.placed.pop())
    orders = Order.objects.filter(kind__in=kinds)
    return Counter(f"{one.kind}, confirmed {one.confirmations}" for one in orders)


def _requests():
    for kind in ["paid", "declined"] * 10:
        Client(raise_request_exception=False).post(f"/order/{kind}")
    return _confirmed("paid", "declined")


def _nested():
    with transaction.atomic():
        with transaction.atomic():
            tasks.place("inner")
        with suppress(KeyError), transaction.atomic():
            tasks.place("undone")
            raise KeyError
    # After a rollback here, only the twin would run the task: ours follows any open transaction.
    with transaction.atomic(using="archive"):
        tasks.place("beside a transaction")
    return _confirmed("inner", "undone", "beside a transaction")


def _subjects():
    _run(tasks.mail, *[()] * 4)
    text = "".join(path.read_text() for path in Path("mail").iterdir())
    return Counter(re.findall(r"Subject: (.*)", text))


def _wait_ms(pause_s):
    time.sleep(pause_s)  # So that the commits meet all phases of the workers' polling.
    with transaction.atomic():
        result = tasks.clock.enqueue()
    committed_s = time.time()
    return round(1000 * (_value(result) - committed_s))


def before_the_restart():
    caches["redis"].set("arrived", 0)
    state = {
        "ATOMIC_REQUESTS": _requests(),
        "nested transactions": _nested(),
        "second database": Counter(one.kind for one in Order.objects.using("archive")),
        "full pool": _run(tasks.meet, *[()] * tasks.THREADS),
        "wrong cache answers, def": _run(tasks.price, *([f"a{n}"] for n in range(60))),
        "wrong cache answers, async": _run(tasks.price_async, *([f"b{n}"] for n in range(60))),
        "translations": _run(tasks.greet, *[["de"], ["fr"]] * 8),
        "mail": _subjects(),
        "multiprocessing": _run(tasks.convert, (), ()),
        "failures": _run(tasks.charge, (), (), ()),
        "waits_ms": [_wait_ms(0.037 * n % 0.5) for n in range(30)],
    }
    due = timezone.now() + dt.timedelta(seconds=settings.DUE_S)
    for _ in range(12):
        tasks.place("during", run_after=due, **next(_lanes))
    Path("state.json").write_text(json.dumps(state | {"due": [one.id for one in tasks.placed]}))


def after_the_restart():
    state = json.loads(Path("state.json").read_text())
    tasks.placed += map(tasks.confirm.get_result, state.pop("due"))
    for _ in range(12):
        tasks.place("after", **next(_lanes))
    state["restart of PostgreSQL"] = _confirmed("during", "after")
    Path("state.json").write_text(json.dumps(state))
