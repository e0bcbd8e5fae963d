"""The tasks of the Django tests."""

import asyncio
import multiprocessing
import os
import shlex
import signal
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextvars import ContextVar
from importlib import import_module
from pathlib import Path

from django.core.cache import caches
from django.db import connection
from django.urls import get_script_prefix
from django.utils import timezone, translation

from chronosdb.contrib.django import current_event
from tests.contrib.django_site import FRAMEWORK
from tests.support.waiting import blocking_until as until

task = import_module(FRAMEWORK).task
signals = import_module(f"{FRAMEWORK}.signals")


@task
def script_prefix():
    return get_script_prefix()


@task
def echo(*args, **kwargs):
    return args, kwargs


@task
async def double(number):
    await asyncio.sleep(0)
    return 2 * number


@task(takes_context=True)
def about(context, items):
    items.clear()
    return context.task_result.id, context.attempt, context.task_result.status


@task
def misbehave(how):
    if how == "exit":
        sys.exit(3)
    if how == "raise":
        raise KeyError("\ud83d" + "x" * 5_000_000)
    return object() if how == "object" else "x" * 5_000_000


@task(takes_context=True)
def flaky(context, failures):
    if context.attempt <= failures:
        raise KeyError(context.attempt)
    return context.attempt


@task(takes_context=True)
def tick(context, folder):
    Path(folder, context.task_result.id).touch()


@task
def hold(folder):
    """Count the runs in the file "runs", and wait for the file "go"."""
    with Path(folder, "runs").open("a") as runs:
        runs.write("x")
    while not Path(folder, "go").exists():
        time.sleep(0.01)


@task
def stoppable():
    return current_event().wait_for_stop(600)


@task
async def hang():
    await asyncio.sleep(600)


@task(takes_context=True)
async def export(context, folder, cleanup_s=0.01):
    """Hang in the first attempt, with a lock whose release awaits. Later, return its state."""
    lock = Path(folder, "lock")
    if context.attempt > 1:
        return "held" if lock.exists() else "free"  # noqa: ASYNC240
    lock.touch()  # noqa: ASYNC240
    try:
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(cleanup_s)
        await asyncio.to_thread(lock.unlink)


@task
async def asks_for_stops(folder):
    event = current_event()
    Path(folder, "asks").touch()  # noqa: ASYNC240
    await asyncio.to_thread(event.wait_for_stop, 600)
    await asyncio.sleep(0.05)
    Path(folder, "saved").touch()  # noqa: ASYNC240


@task
def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@task
def leave_a_broken_connection():
    connection.ensure_connection()
    connection.connection.close()


@task
def query(statement="SELECT 7"):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0]


@task(takes_context=True)
def query_after_moving(context, folder):
    if context.attempt == 1:
        Path(folder).rename(f"{folder}-moved")
    return query.func()


def not_a_task(path):
    Path(path).touch()


def _report(signal, task_result, **_):
    name = "started" if signal is signals.task_started else "finished"
    error = getattr(sys.exc_info()[0], "__name__", None)
    sys.stdout.write(f"signal {name} {task_result.id} {task_result.status} {error}\n")


signals.task_started.connect(_report)
signals.task_finished.connect(_report)


def tenant_of(_task, _args, kwargs):
    return kwargs.get("tenant")


@task
def read(path):
    return Path(path).read_text()


@task
def terminate_a_child(folder):
    began = Path(folder, "began")
    child = multiprocessing.Process(target=exec, args=(_child_program(began), {}))
    child.start()
    until(began.exists)
    child.terminate()
    child.join()
    return child.exitcode


def _child_program(began):
    """Return a program that creates a file, and ends at once only if that has existed."""
    seconds = 0 if began.exists() else 60
    return f"import time; open({str(began)!r}, 'w').close(); time.sleep({seconds})"


@task
def convert_in_a_child(folder, how):
    program = _child_program(Path(folder, "began"))
    if how == "subprocess":
        subprocess.run([sys.executable, "-c", program], check=True)
    elif how == "system":
        assert os.system(shlex.join([sys.executable, "-c", program])) == 0
    else:
        with ProcessPoolExecutor(1, multiprocessing.get_context(how)) as pool:
            pool.submit(exec, program, {}).result()


@task
def fail_between_children(folder):
    subprocess.run(["true"], check=True)
    time.sleep(1)
    hold.func(folder)
    subprocess.run(["false"], check=True)


@task
def fail_in_a_child():
    subprocess.run(["false"], check=True)


@task
def is_connected():
    return connection.connection is not None or bool(connection.pool and not connection.pool.closed)


_trace = ContextVar("trace", default=None)


@task
def leave_traces():
    """Return what earlier tasks have left in this thread, and then change it."""
    cache = caches["default"]
    found = [translation.get_language(), timezone.get_current_timezone_name(), _trace.get()]
    cache.uses = getattr(cache, "uses", 0) + 1
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    _trace.set("earlier")
    return cache.uses, found


@task
async def leave_traces_async():
    return leave_traces.func()


@task
def erase_tenant(tenant):
    import_module(FRAMEWORK).default_task_backend.erase(tenant)
