"""The Sentry recipe of docs/tracing.md, with the real SDK in real workers."""

import json

import pytest

from chronosdb.client import sync
from tests.contrib.django_site import FRAMEWORK, backend, settings_of, write_site
from tests.process.programs import Program
from tests.tidy.doc_runner import steps
from tests.tidy.repository import read

pytestmark = pytest.mark.long
with_and_without_logged_errors = pytest.mark.parametrize("level", [None, 40])

_TRANSPORT = """
import json, sys
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

class ToFile(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            with open("events", "ab", buffering=0) as file:
                file.write(json.dumps(event, default=str).encode() + b"\\n")

def act_for(customer):
    sentry_sdk.set_user({"id": customer})
    sentry_sdk.set_tag(customer, "yes")
"""
_HANDLERS = """
import chronosdb.client.worker.handler
chronosdb.client.worker.handler.OVERDUE_S = 0  # Give the slow thread up soon.
import anyio, asyncio, time
from chronosdb.client import Reject, RetryLater, Worker

worker = Worker()
ERRORS = {"a": KeyError, "b": SystemExit, "c": Reject, "later": lambda _: RetryLater(600)}
ERRORS["d"] = asyncio.CancelledError

@worker.handler(TOPIC, group="async", concurrency=6, timeout=3)
async def awaiting(customer: str):
    act_for(customer)
    await anyio.sleep(600 if customer == "slow" else 0.3)
    raise ERRORS[customer](customer)

@worker.handler(TOPIC, group="def", concurrency=6, timeout=3)
def blocking(customer: str):
    act_for(customer)
    time.sleep(600 if customer == "slow" else 0.3)
    raise ERRORS[customer](customer)
"""
_TASKS = f"""
import threading
from {FRAMEWORK} import task
from settings import act_for

together = threading.Barrier(4)

@task
def blocking(customer):
    act_for(customer)
    together.wait(30)
    raise KeyError(customer)

@task
async def awaiting(customer):
    blocking.func(customer)
"""
_ENQUEUE = "import shop\nfor one in 'ab': shop.blocking.enqueue(one), shop.awaiting.enqueue(one)"


def recipe(level):
    *_, example = steps(read("docs/tracing.md"))
    options = f"transport=ToFile(), integrations=[LoggingIntegration(event_level={level})]"
    return _TRANSPORT + example.body.replace("init()", f"init({options})")


def reports(directory):
    """Return the handler, the user, the job's own tags and the error of each event."""
    (path := directory / "events").touch()
    return sorted(
        (
            event["tags"]["chronosdb.handler"],
            event["user"]["id"],
            [tag for tag in event["tags"] if not tag.startswith("chronosdb.")],
            event["exception"]["values"][-1]["type"],
        )
        for event in map(json.loads, path.read_text().splitlines())
    )


@with_and_without_logged_errors
@pytest.mark.parametrize("loop", ["asyncio", "trio"])
async def test_a_worker_reports_each_failure_once(server, name, tmp_path, level, loop):
    errors = {
        "a": "KeyError",
        "b": "SystemExit",
        "c": "Reject",
        "d": "CancelledError",
        "slow": "TimeoutError",
    }
    (tmp_path / "app.py").write_text(recipe(level) + _HANDLERS.replace("TOPIC", repr(name)))
    with sync.connect(server) as db:
        db.create_topic(name, max_attempts=1)
        for customer in (*errors, "later"):
            db.publish(name, customer)
    with Program(tmp_path, server, "chronos", "worker", "app:worker", "--backend", loop) as worker:
        await worker.prints("attempt 1 failed", 8)
        await worker.stop()
    assert reports(tmp_path) == [
        (handler, customer, [customer], error)
        for handler in ("awaiting", "blocking")
        for customer, error in errors.items()
    ]


async def run_tasks(directory, server, name, source):
    write_site(directory, settings_of(backend(server, name, max_attempts=2, backoff=0), {}))
    with (directory / "settings.py").open("a") as file:
        file.write(source)
    (directory / "shop.py").write_text(_TASKS)
    with Program(directory, "", "python", "manage.py", "shell", "-c", _ENQUEUE) as application:
        await application.exits()
    with Program(
        directory, "", "python", "manage.py", "chronos_worker", "--concurrency=4"
    ) as worker:
        await worker.prints("state=FAILED", 4)
        await worker.stop()


@with_and_without_logged_errors
async def test_django_reports_each_failed_attempt_once(server, name, tmp_path, level):
    await run_tasks(tmp_path, server, name, recipe(level))
    assert reports(tmp_path) == [
        (task, customer, [customer], "KeyError")
        for task in ("shop.awaiting", "shop.blocking")
        for customer in "aabb"
    ]


@pytest.mark.parametrize("continues", [False, True])
async def test_each_job_has_a_trace_of_its_own(server, name, tmp_path, continues):
    """A job that continues its publisher's trace gets that one."""
    source = f"""
def act_for(customer):
    if {continues}:
        sentry_sdk.continue_trace({{"sentry-trace": 32 * customer + "-" + 16 * "1"}})
"""
    await run_tasks(tmp_path, server, name, recipe(None) + source)
    events = map(json.loads, (tmp_path / "events").read_text().splitlines())
    traces = {event["contexts"]["trace"]["trace_id"] for event in events}
    assert len(traces) == (2 if continues else 8)


async def test_nothing_is_reported_without_the_call(server, name, tmp_path):
    await run_tasks(tmp_path, server, name, recipe(None).replace("instrument()", ""))
    assert reports(tmp_path) == []
