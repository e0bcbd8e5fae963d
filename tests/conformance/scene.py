"""A topic on a real node, and the processes of one client that use it."""

import json
from contextlib import suppress
from functools import partial
from uuid import uuid4

import pytest
import trio

from chronosdb.client import Event, NotFound
from chronosdb.contrib.celery.envelope import Envelope
from tests.support import waiting

WORKER = {"concurrency": 1, "mode": "shared", "timeout": 600, "grace": 600}
until = partial(waiting.until, within_s=90, every_s=0.02)


class Scene:
    group = "g"
    prefix = ""
    #: The features that the client does not offer.
    lacks = ()

    def __init__(self, nursery, command, directory, db, *, proxy, addresses):
        self.db = db
        self.proxy = proxy
        self._nursery = nursery
        self._command = command
        self._addresses = addresses
        self._directory = directory

    async def create(self, partitions=1, mode="shared", **settings):
        """Begin with a new topic. No lease of it ends by time, unless `settings` say so."""
        self.topic = self.prefix + uuid4().hex
        self._mode = mode
        self._log, self._gate = (self._directory / f"{self.topic}.{end}" for end in ("log", "gate"))
        self._log.touch()
        #: A job that runs until `open_gate`.
        self.gated = {"until": str(self._gate)}
        settings = {"ack_timeout_ms": 3_600_000, "backoff_ms": 1} | settings
        await self.db.create_topic(self.topic, partitions, **settings)
        await self.db.create_group(self.topic, self.group, mode=mode)

    def needs(self, feature):
        if feature in self.lacks:
            pytest.skip(f"the client does not offer {feature}")

    def payload(self, _name, job):
        return json.dumps(job).encode()

    def open_gate(self):
        self._gate.touch()

    async def publish(self, jobs, key=None, **fields):
        """Publish jobs by id. The default key is the id."""
        events = [
            Event(payload=self.payload(name, job), message_id=name, key=key or name, **fields)
            for name, job in jobs.items()
        ]
        await self.db.publish_many(self.topic, events)

    async def start(self, **options):
        given = WORKER | self._addresses | {"topic": self.topic, "mode": self._mode} | options
        with self._log.open("ab") as log:
            run = partial(trio.run_process, check=False, stdout=log, deliver_cancel=_kill)
            return await self._nursery.start(run, [*self._command, json.dumps(given)])

    def lines(self, kind):
        rows = map(json.loads, self._log.read_text().split("\n")[:-1])
        return [row[1:] for row in rows if row[0] == kind]

    def ids(self, kind="start"):
        return [row[0] for row in self.lines(kind)]

    async def started(self, name):
        await until(lambda: name in self.ids())

    async def outcome(self, name):
        return (await self.db.story(self.topic, name)).of(self.group)

    async def drained(self):
        with trio.fail_after(120):
            while (  # noqa: ASYNC110 - polls the node
                await self.db.count_pending(self.topic)
                or (await self.db.group(self.topic, self.group)).lag
            ):
                await trio.sleep(0.1)

    async def warm_up(self, **options):
        """Start a worker, and give it quick jobs, so that it fetches ahead."""
        await self.publish({f"quick{n}": {} for n in range(50)})
        worker = await self.start(**options)
        await self.drained()
        self._log.write_text("")
        return worker


class CeleryScene(Scene):
    """Celery's own pool runs the jobs, and its own rules retry them and end them."""

    group = "celery"
    lacks = (
        "a context for each call",
        "a grace period",
        "keyed groups",
        "publishes with ids",
        "retries by the node",
        "timeouts",
        "workers for dead letters",
    )

    def payload(self, name, job):
        body = json.dumps([[json.dumps(job)], {}, {}]).encode()
        headers = {"task": "job", "id": name}
        return Envelope(body, "application/json", "utf-8", headers, {}).encode().encode()


class DjangoScene(Scene):
    """`manage.py chronos_worker` runs the jobs, as tasks of one queue."""

    group = "django"
    prefix = "django."
    lacks = ("keyed groups", "publishes with ids", "retries by the node")

    async def create(self, *arguments, **options):
        with suppress(NotFound):  # It has the results of earlier jobs with the same names.
            await self.db.delete_topic("django_results")
        await super().create(*arguments, **options)

    def payload(self, name, job):
        record = dict.fromkeys(("run_after", "return_value", "finished_at"))
        record |= dict.fromkeys(("enqueued_at", "started_at", "last_attempted_at"))
        record |= {"task": "django_jobs.job", "args": [name, json.dumps(job)], "kwargs": {}}
        record |= {"queue_name": self.topic.removeprefix(self.prefix), "priority": 0}
        return json.dumps(record | {"status": "READY", "worker_ids": [], "errors": []}).encode()


async def _kill(process):
    process.kill()
