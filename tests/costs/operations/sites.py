"""What an operation runs against: a node with data of some shape, and a client of each kind."""

import http.client
import json
import socket
import sqlite3
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from typing import NamedTuple
from urllib.parse import urlsplit

from celery import Celery
from django.test import override_settings

from chronosdb.client import CancelPeriod, Event, NotFound, sync
from chronosdb.contrib import outbox
from chronosdb.contrib.outbox.relay import Relay
from chronosdb.contrib.outbox.sql import adapt
from chronosdb.contrib.outbox.table import Table
from tests.contrib.celery_support import close_clients
from tests.contrib.django_site import backend, set_up_django

#: The topic of most operations, which is also a Celery queue, and its group with the backlog.
T = "jobs"
G = "celery"
#: A topic with the same partitions, which never has events.
QUIET = "quiet"
FAR_MS = 4_000_000_000_000
LATER = 30 * 86_400


class Shape(NamedTuple):
    partitions: int = 1
    queues: int = 1
    #: How many events a call names, if it takes several.
    ids: int = 1
    #: Half of these events are pending, and the others wait for their group.
    backlog: int = 1000


PLAIN = "plain"
SHAPES = {
    PLAIN: Shape(),
    "48 partitions": Shape(partitions=48),
    "20 queues": Shape(queues=20),
    "1,000 ids": Shape(ids=1000),
    "backlog of 100,000": Shape(backlog=100_000),
}


def _remove(delete, *names):
    with suppress(NotFound):
        delete(*names)


class Site:
    """The clients, and helpers that prepare a call. `admin` is not measured."""

    def __init__(self, shape, stack, *, measured, direct, url, hook):
        self.shape = shape
        self.stack = ExitStack()
        self._numbers = count()
        self.db = stack.enter_context(sync.connect(measured, timeout=60))
        self.admin = stack.enter_context(sync.connect(direct, timeout=60))
        self._http = stack.enter_context(closing(http.client.HTTPConnection(urlsplit(url).netloc)))
        self.hook = hook
        options = {"partitions": shape.partitions}
        self.app = Celery(
            broker=f"chronos://{measured}", broker_transport_options=options, set_as_current=False
        )
        self.app.conf.task_default_queue = T
        stack.callback(close_clients, measured)
        stack.callback(self.app.close)
        self.jobs = set_up_django()
        queues = ["default", *(f"other{n}" for n in range(1, shape.queues))]
        tasks = backend(measured, "dj", **options) | {"QUEUES": queues}
        stack.enter_context(override_settings(TASKS={"default": tasks}))
        stack.callback(self.jobs.echo.get_backend().topics.db.close)
        self.sql = stack.enter_context(closing(sqlite3.connect(":memory:", isolation_level=None)))
        outbox.create_table(self.sql)
        self._relay = Relay(self.db)
        self._fill(queues[1:])

    def _fill(self, others):
        for queue in (T, *others):
            self.app.send_task("job", queue=queue)
        with self.app.connection() as connection:  # Listen to control commands, as a worker does.
            self.app.control.mailbox.get_queue("worker")(connection).declare()
        self.jobs.echo.enqueue()
        for topic in (QUIET, f"{T}.dlq"):
            self.admin.create_topic(topic, self.shape.partitions)
        # The ids decide how many events a partition has, and so how many partitions a page spans.
        for due_ms in (None, FAR_MS):
            ids = (f"backlog {due_ms} {number}" for number in range(self.shape.backlog // 2))
            events = [Event(payload=b"", message_id=one, schedule_ts=due_ms) for one in ids]
            self.admin.publish_many(T, events)

    def name(self):
        return f"n{next(self._numbers)}"

    def events(self, **fields):
        """Return new events, as many as the shape's calls name."""
        return [Event(payload=b"", message_id=self.name(), **fields) for _ in range(self.shape.ids)]

    def stored(self, topic=T, **fields):
        events = self.events(**fields)
        self.admin.publish_many(topic, events)
        return events

    def pending(self, **fields):
        """Return the ids of new pending events."""
        return [one.message_id for one in self.stored(schedule_ts=FAR_MS - 1, **fields)]

    def fired(self, topic=T, **fields):
        return [one.message_id for one in self.stored(topic, **fields)]

    def withdrawn(self):
        """Return the id of a new event that has ended by a cancel."""
        self.admin.cancel(T, message_id := self.pending()[0])
        return message_id

    def key(self):
        """Return a new key that has pending events."""
        self.pending(key=(key := self.name()))
        return key

    def cancelled(self):
        """Return the arguments that select the events of a new bulk cancel."""
        self.admin.cancel_where(T, key=(key := self.key()), period=(period := CancelPeriod()))
        return {"key": key, "since": period.since_ms}

    def topic(self):
        self.admin.create_topic(name := self.name(), self.shape.partitions)
        self.stack.callback(self.remove_topic, name)
        return name

    def remove_topic(self, name):
        _remove(self.admin.delete_topic, name)

    def group(self, **options):
        """Return a new group of the usual topic, which has no backlog."""
        self.admin.create_group(
            T, name := self.name(), **{"mode": "shared"} | options, start="latest"
        )
        self.stack.callback(self.remove_group, name)
        return name

    def remove_group(self, name):
        _remove(self.admin.delete_group, T, name)

    def subscription(self, size=1, mode="shared", **limits):
        """Return a member of a new group, once `size` events have been published for it."""
        group = self.group(mode=mode)
        if limits:
            self.admin.update_group(T, group, **limits)
        events = self.stack.enter_context(self.db.consume(T, group=group, mode=mode))
        keys = [str(number) for number in range(size)]
        self.admin.publish_many(T, [Event(payload=b"", key=key) for key in keys])
        return events

    def delivery(self):
        return next(self.subscription())

    def pulled_group(self):
        """Return the path of a new group with events. It is paused afterwards, as pulls linger."""
        self.admin.create_group(T, name := self.name(), mode="shared", start="latest")
        self.stack.callback(self.admin.pause_group, T, name)
        self.fired()
        return f"/topics/{T}/groups/{name}"

    def receipts(self):
        """Return the path of a new group, and the receipts of its events."""
        path = self.pulled_group()
        receipts = []
        while len(receipts) < self.shape.ids:
            pulled = self.http("POST", f"{path}/pull", limit=self.shape.ids, wait=5)
            receipts += [one["receipt"] for one in pulled["events"]]
        return path, receipts

    def letter(self):
        """Return the id of a new dead letter."""
        events = self.subscription()
        (delivery := next(events)).dead_letter("no")
        with self.admin.consume(f"{T}.dlq", group="waiting") as letters:
            next(letters).ack()
        return delivery.message_id

    def schedule(self):
        self.admin.schedules.put(name := self.name(), T, b"", cron="0 0 29 2 *")
        self.stack.callback(_remove, self.admin.schedules.delete, name)
        return name

    def webhook(self):
        self.admin.webhooks.create(QUIET, name := self.name(), self.hook)
        return name

    def tasks(self, **options):
        """Return the ids of new Celery tasks. They are copies of one, which is quicker."""
        model = self.admin.get(T, self.app.send_task("job", **options).id)
        copies = [
            Event(
                payload=model.payload.replace(model.message_id.encode(), name.encode()),
                message_id=name,
                schedule_ts=model.schedule_ts,
                meta=model.meta | {"send_id": f"send {name}"},
            )
            for name in (self.name() for _ in range(self.shape.ids))
        ]
        self.admin.publish_many(T, copies)
        return [one.message_id for one in copies]

    def relay(self):
        table = Table(adapt(self.sql))
        while self._relay.step(table):
            pass
        assert not self.sql.execute("SELECT * FROM chronos_outbox").fetchall()

    def http(self, method, path, /, **body):
        content = json.dumps(body) if method in {"POST", "PUT", "PATCH"} else None
        self._http.request(method, f"/api/v1{path}", content, {"content-type": "application/json"})
        response = self._http.getresponse()
        text = response.read()
        assert response.status < 300, (method, path, text)
        return json.loads(text or "null")


@contextmanager
def site(shape, **addresses):
    with ExitStack() as stack:
        yield Site(shape, stack, **addresses)


@contextmanager
def hook_url():
    """Yield the URL of a port of our own, for webhooks. They have no events to post to it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
