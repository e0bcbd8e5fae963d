"""A Celery application for tests. Its tasks append what they do to the file "runs"."""

import json
import os
import signal
import sqlite3
import threading
import time
from contextlib import ExitStack, closing
from pathlib import Path

from celery import Celery, Task, chain, chord, group, shared_task, signals
from celery.concurrency import thread
from celery.concurrency.base import BasePool, apply_target
from celery.exceptions import Ignore, Reject
from celery.worker.request import Request
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.utils.imports import symbol_by_name

from chronosdb.contrib import outbox
from chronosdb.contrib.celery import through_outbox


def make_app(url: str, directory: Path, **settings: object) -> Celery:
    app = Celery("celery_app", set_as_current=False, task_cls=settings.pop("task_cls", None))
    (directory / "results").mkdir(exist_ok=True)
    defaults = {
        "broker_url": url,
        "result_backend": f"file://{directory}/results",
        "result_chord_retry_interval": 0.05,
        "task_queues": [
            Queue("celery"),
            Queue("mail", Exchange("shop", "topic"), "mail.*"),
            Broadcast("everybody"),
        ],
        "beat_schedule": {"tick": {"task": "record", "schedule": 0.2, "args": ["tick"]}},
    }
    app.conf.update(defaults | settings)
    return app


def note(label: str) -> None:
    with Path("runs").open("a") as runs:
        runs.write(json.dumps([label, time.time()]) + "\n")


@signals.worker_process_init.connect
def start_slowly(**_) -> None:
    """Keep a new child of the prefork pool from starting while the file "slow" exists."""
    while Path("slow").exists():
        time.sleep(0.02)


@shared_task(name="record")
def record(label: str) -> str:
    note(label)
    return label


@shared_task(name="total")
def total(numbers: list[int], more: int = 0) -> int:
    return more + (sum(numbers) if isinstance(numbers, list) else numbers)


@shared_task(name="flaky", bind=True)
def flaky(task, label: str, countdown: float) -> int:
    note(label)
    if task.request.retries < 2:
        raise task.retry(countdown=countdown)
    return task.request.retries


@shared_task(name="blocked", acks_late=True)
def blocked(label: str) -> None:
    """Run until a file with the label's name exists."""
    note(label)
    while not Path(label).exists():
        time.sleep(0.02)


def _job(task, label: str, *, wait: bool = False, retries: int = 0, pause: float = 0) -> None:
    """Note a run. With `wait`, go on until the file "go" exists."""
    if task.request.retries < retries:
        raise task.retry(countdown=0.5)
    note(label)
    time.sleep(pause)
    while wait and not Path("go").exists():
        time.sleep(0.02)


early = shared_task(name="early", bind=True)(_job)
late = shared_task(name="late", bind=True, acks_late=True)(_job)


limited = shared_task(name="limited", bind=True, acks_late=True, rate_limit="100/s")(_job)
scarce = shared_task(name="scarce", bind=True, acks_late=True, rate_limit="30/m")(_job)


@shared_task(name="transactional", bind=True)
def transactional(task, way: str) -> None:
    """Send a task through the outbox, and then continue in a way that rolls it back."""
    if task.request.retries:
        note("retry")
        return
    with closing(sqlite3.connect(f"{way}.db")) as sql, sql, through_outbox(sql):
        outbox.create_table(sql)
        record.delay("rolled back")
        if way == "retry":
            raise task.retry(countdown=0)
        steps = [record.si(way), total.si(1)]
        total.apply_async((1,), link=record.si("rolled back"))
        chord([record.si("rolled back")], total.si(1)).delay()
        canvases = {
            "task": lambda: steps[0],
            "chain": lambda: chain(steps),
            "group": lambda: group(steps),
            "chord": lambda: chord([chain(total.si(1), total.si(1)), total.si(1)], steps[0]),
            "nested": lambda: chain(group(total.si(1), total.si(1)), *steps),
        }
        task.replace(canvases[way]())


class Enclosed(Task):
    """A task whose hooks keep a transaction open while Celery sends its callbacks."""

    def before_start(self, *_):
        self.request.stack = stack = ExitStack()
        sql = stack.enter_context(closing(sqlite3.connect("shop.db")))
        outbox.create_table(sql)
        stack.enter_context(through_outbox(sql))

    def after_return(self, *_):
        self.request.stack.close()


@shared_task(name="enclosed", base=Enclosed)
def enclosed(fails: bool = False) -> None:
    record.si("rolled back").delay()
    if fails:
        raise LookupError


@shared_task(name="refund")
def refund(_request, _error, _traceback) -> None:
    """An errback that Celery calls in the failed task's process. Its transaction rolls back."""
    with closing(sqlite3.connect("shop.db")) as sql, through_outbox(sql):
        outbox.create_table(sql)
        record.delay("rolled back")
    note("refund")


@shared_task(name="broken")
def broken() -> None:
    raise LookupError


@shared_task(name="bulky", ignore_result=True, store_errors_even_if_ignored=True)
def bulky() -> str:
    """Return more than a message can hold."""
    return "x" * 5 * 2**20


@shared_task(name="gated", bind=True)
def gated(task, countdown: float) -> None:
    """Retry once, when the file "go" exists."""
    _job(task, f"attempt {task.request.retries + 1}", wait=True)
    if not task.request.retries:
        raise task.retry(countdown=countdown)


@shared_task(
    name="unlucky",
    bind=True,
    acks_late=True,
    autoretry_for=(ConnectionError,),
    default_retry_delay=0,
    retry_on_worker_lost=True,
)
def unlucky(task, label: str, way: str) -> None:
    """Fail once, when a file with the label's name exists."""
    blocked(label)
    if task.request.retries:
        return
    if way == "death":
        os.kill(os.getpid(), signal.SIGKILL)
    if way == "automatic":
        raise ConnectionError
    raise task.retry(**({"queue": "mail", "routing_key": "mail.again"} if way == "moved" else {}))


@shared_task(name="rejected", acks_late=True)
def rejected() -> None:
    raise Reject("no", requeue=False)


@shared_task(name="fatal", bind=True, acks_late=True, reject_on_worker_lost=True)
def fatal(task) -> str:
    if not task.request.delivery_info["redelivered"]:
        os.kill(os.getpid(), signal.SIGKILL)
    return "second try"


def _end_as(task, label: str, way: str) -> None:
    """End in some way, after a fifth of a second. A second delivery succeeds."""
    note(label)
    while way == "raise in the stop" and "Warm shutdown" not in Path("log").read_text():
        time.sleep(0.02)
    time.sleep(0.2)
    if task.request.retries or task.request.delivery_info["redelivered"]:
        return
    if way == "death":
        os.kill(os.getpid(), signal.SIGKILL)
    if way == "hang":
        time.sleep(30)
    if way == "retry":
        raise task.retry(exc=ConnectionError("secret card"), countdown=0)
    if way == "autoretry":
        raise TimeoutError("secret card")
    if way == "requeue":
        raise Reject("later", requeue=True)
    if way in {"raise", "raise in the stop"}:
        raise KeyError("secret card")


shared_task(name="end early", bind=True, autoretry_for=[TimeoutError], default_retry_delay=0)(
    _end_as
)
shared_task(name="end late", bind=True, acks_late=True)(_end_as)
shared_task(name="end requeued", bind=True, acks_late=True, reject_on_worker_lost=True)(_end_as)


def _judged(task, way: str, waits: bool) -> None:
    """Note the start and the end. With `waits`, go on until a file with the task's id exists."""
    label = task.request.id
    note(f"{label}: started")
    while waits and not Path(label).exists():
        time.sleep(0.02)
    time.sleep(0.02)
    is_unstorable = way == "returned" and not Path("results").exists()
    note(f"{label}: {'lost its result' if is_unstorable else way}")
    if way == "killed itself":
        os.kill(os.getpid(), signal.SIGKILL)
    if way == "retried":
        raise task.retry(countdown=3600, queue="mail", routing_key="mail.again")
    errors = {"raised": KeyError, "exited": SystemExit, "rejected": Reject, "ignored": Ignore}
    if way in errors:
        raise errors[way]


shared_task(name="judged early", bind=True)(_judged)
shared_task(name="judged late", bind=True, acks_late=True)(_judged)


class OwnRequest(Request):
    """A request class whose methods cannot be replaced by assignment."""

    def __setattr__(self, name, value):
        if name not in {"on_accepted", "execute_using_pool"}:
            super().__setattr__(name, value)


class DerivedPool(thread.TaskPool):
    """A pool that runs its tasks as Celery's own does."""


class OwnPool(thread.TaskPool):
    """A pool that reports no start."""

    def on_apply(self, *arguments, **options):
        return super().on_apply(*arguments, **options | {"accept_callback": None})


class PlainPool(BasePool):
    """A pool that is none of Celery's own. Each task gets a thread."""

    def on_apply(self, *arguments, **options):
        threading.Thread(target=apply_target, args=arguments, kwargs=options).start()


class Collected(Task):
    """A task with a strategy of its own, which keeps its messages until the file "go" exists."""

    def Strategy(self, _task, _app, consumer):  # noqa: N802 - Celery's name
        held = []

        def flush():
            while held and Path("go").exists():
                (message := held.pop()).ack()
                note(message.payload[0][0])

        def receive(message, *_):
            held.append(message)
            note("collected")

        consumer.timer.call_repeatedly(0.05, flush)
        return receive


def run_batch(task, labels: list[str]) -> None:  # noqa: ARG001 - a batch names its task
    note(",".join(sorted(labels)))
    if "poison" in labels:
        os.killpg(0, signal.SIGKILL)


class Batched(Task):
    """A task whose strategy gives all its messages to the pool at once, if the file "go" exists."""

    def Strategy(self, _task, _app, consumer):  # noqa: N802 - Celery's name
        held = []

        def flush():
            if held and Path("go").exists():
                batch, held[:] = held[:], []
                labels = [message.payload[0][0] for message in batch]
                consumer.pool.apply_async(
                    run_batch, (self, labels), callback=lambda _: [one.ack() for one in batch]
                )

        def receive(message, *_):
            held.append(message)
            note("collected")

        consumer.timer.call_repeatedly(0.05, flush)
        return receive


class Wrapped(Task):
    """A task whose strategy passes each message on to Celery's."""

    def Strategy(self, *arguments, **options):  # noqa: N802 - Celery's name
        handle = symbol_by_name(Task.Strategy)(*arguments, **options)
        return lambda *message: handle(*message)  # noqa: PLW0108 - the wrapper is the point


#: Tasks with classes of their own. A worker has them only if a test asks for that.
UNUSUAL = {
    "strategy": {"base": Collected},
    "batch": {"base": Batched},
    "wrapped": {"base": Wrapped},
    "request": {"Request": OwnRequest},
}

if settings := os.environ.get("TEST_CELERY"):
    settings = json.loads(settings)
    if settings.pop("neighbours", False):
        import celery_neighbours

        celery_neighbours.install()
        settings |= celery_neighbours.SETTINGS | {"task_cls": celery_neighbours.FlaskTask}
    app = make_app(directory=Path.cwd(), **settings)
    if kind := settings.get("unusual"):
        app.task(name="unusual", bind=True, acks_late=True, **UNUSUAL.get(kind, {}))(_job)
    if library := settings.get("library"):
        import celery_libraries

        send = celery_libraries.install(app, library, note)
    app.set_default()
