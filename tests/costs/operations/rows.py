"""The measured calls. A row takes a `Site`, prepares, and returns the function to measure.

A row's name is its operation, and after a colon the option by which it differs from the row
without one. The rows in `MANY` name as many events as the site's shape says.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial as p
from itertools import islice

from django.utils import timezone

from chronosdb.client import Guard
from chronosdb.contrib import outbox
from chronosdb.contrib.celery import through_outbox
from tests.costs.operations.sites import FAR_MS, LATER, QUIET, G, T

REUSES = {
    "replace": {"replace": True},
    "max_wait": {"replace": True, "max_wait": 60},
    "if_pending": {"if_pending": "keep"},
    "replace until started": {"replace": True, "until": "started"},
    "keep until started": {"if_pending": "keep", "until": "started"},
}
TOPIC = f"/topics/{T}"
GROUP = f"{TOPIC}/groups/{G}"


def _first(listing, *args, **options):
    """Return a call that reads the first ten items of a blocking client's listing.

    It uses the async method underneath. The blocking one reads ahead in the client's thread, so the
    number of its requests would depend on how soon the caller stops it.
    """
    owner = listing.__self__

    async def read():
        items = listing.__wrapped__(owner._wrapped, *args, **options)
        for _ in range(10):
            await anext(items, None)
        if hasattr(items, "aclose"):
            await items.aclose()

    return p(owner._bridge.call, read)


def _names(ids, key=None):
    return [(name, key) for name in ids]


def _publish_again(options, s):
    return p(s.db.publish, T, b"", message_id=s.fired()[0], after=LATER, **options)


def _publish_many_again(options, s):
    return p(s.db.publish_many, T, s.stored(), **options)


def _through_publisher(s, events):
    with s.db.publisher(T, linger=10) as publisher:
        for event in events:
            publisher.send(b"", message_id=event.message_id)


def _transact(s, effect, ids):
    with s.db.transaction() as tx:
        for name in ids:
            effect(tx, name)


def _receive(s, **options):
    events = s.subscription(10, **options)
    return lambda: list(islice(events, 10))


def _ack_with_effect(delivery):
    with delivery.transaction() as tx:
        tx.publish(T, b"", after=LATER)


def _join(s, group):
    with s.db.consume(T, group=group, mode="shared"):
        pass


def _new_topic(s):
    s.stack.callback(s.remove_topic, name := s.name())
    return name


def _new_group(s):
    s.stack.callback(s.remove_group, name := s.name())
    return name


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


def _with_receipts(verb, s, **body):
    path, receipts = s.receipts()
    return p(s.http, "POST", f"{path}/{verb}", receipts=receipts, **body)


def _pull(s):
    return p(s.http, "POST", f"{s.pulled_group()}/pull", limit=s.shape.ids)


def _get(path):
    return lambda s: p(s.http, "GET", path)


def _batch(s, ids, **options):
    events = [{"payload": "", "message_id": name, **options} for name in ids]
    return p(s.http, "POST", f"{TOPIC}/batch", events=events)


MANY = {
    "publish_many": lambda s: p(s.db.publish_many, T, s.events()),
    **{f"publish_many: {name}": p(_publish_many_again, one) for name, one in REUSES.items()},
    "publish_many: replace, each id twice": lambda s: p(
        s.db.publish_many, T, 2 * s.events(), replace=True
    ),
    "publisher": lambda s: p(_through_publisher, s, s.events()),
    "transaction": lambda s: p(_transact, s, lambda tx, _: tx.publish(T, b""), s.events()),
    "transaction: cancel": lambda s: p(_transact, s, lambda tx, n: tx.cancel(T, n), s.pending()),
    "get_many": lambda s: p(s.db.get_many, T, _names(s.pending())),
    "get_many: unknown ids": lambda s: p(s.db.get_many, T, _names(map(str, range(s.shape.ids)))),
    "get_many: home_only": lambda s: p(
        s.db.get_many, T, _names(map(str, range(s.shape.ids))), home_only=True
    ),
    "cancel_many": lambda s: p(s.db.cancel_many, T, _names(s.pending())),
    "cancel_many: queued": lambda s: p(s.db.cancel_many, T, _names(s.fired()), queued=True),
    "cancel_where": lambda s: p(s.db.cancel_where, T, key=s.key()),
    "restore_cancelled": lambda s: p(s.db.restore_cancelled, T, **s.cancelled()),
    "erase": lambda s: p(s.db.erase, T, key=s.key(), dry_run=True),
    "http.publish_batch": lambda s: _batch(s, [one.message_id for one in s.events()]),
    "http.publish_batch: replace until started": lambda s: _batch(
        s, s.fired(), replace=True, until="started"
    ),
    "http.pull": _pull,
    **{f"http.{verb}": p(_with_receipts, verb) for verb in ("ack", "nack", "release", "claim")},
    "http.extend": p(_with_receipts, "extend", lease=60),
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

CLIENT = {
    "ping": lambda s: s.db.ping,
    "publish": lambda s: p(s.db.publish, T, b"", after=LATER),
    "publish: key": lambda s: p(s.db.publish, T, b"", key=s.name(), after=LATER),
    "publish: guard": p(_publish_again, {"replace": True, "guard": Guard(absent=[(QUIET, "a")])}),
    **{f"publish: {name}": p(_publish_again, one) for name, one in REUSES.items()},
    "get": lambda s: p(s.db.get, T, s.pending()[0]),
    "get: key": lambda s: p(s.db.get, T, s.pending(key="k")[0], key="k"),
    "get: unknown id": lambda s: p(s.db.get, T, "unknown"),
    "story": lambda s: p(s.db.story, T, s.fired()[0]),
    "cancel": lambda s: p(s.db.cancel, T, s.pending()[0]),
    "cancel: key": lambda s: p(s.db.cancel, T, s.pending(key="k")[0], key="k"),
    "cancel: queued": lambda s: p(s.db.cancel, T, s.fired()[0], queued=True),
    "cancel: retries": lambda s: p(s.db.cancel, T, s.fired()[0], retries=True),
    "reschedule": lambda s: p(s.db.reschedule, T, s.pending()[0], at=FAR_MS),
    "cancel_where: queued": lambda s: p(s.db.cancel_where, T, key=s.key(), queued=True),
    "pending": lambda s: _first(s.db.pending, T),
    "pending: key": lambda s: _first(s.db.pending, T, key=s.key()),
    "count_pending": lambda s: p(s.db.count_pending, T),
    "count_pending: key": lambda s: p(s.db.count_pending, T, key=s.key()),
    "erasure_status": lambda s: p(s.db.erasure_status, T),
    "replay": lambda s: _first(s.db.replay, T),
    "replay: by time": lambda s: _first(s.db.replay, T, by="published"),
    "replay: key": lambda s: _first(s.db.replay, T, key=s.key()),
    "consume": lambda s: p(_join, s, s.group()),
    "receive": _receive,
    "receive: keyed": p(_receive, mode="keyed"),
    "receive: key_rate": p(_receive, mode="fair", key_rate=5),
    "delivery.ack": lambda s: s.delivery().ack,
    "delivery.nack": lambda s: p(s.delivery().nack, 3600),
    "delivery.extend": lambda s: p(s.delivery().extend, 60),
    "delivery.transaction": lambda s: p(_ack_with_effect, s.delivery()),
    "create_topic": lambda s: p(s.db.create_topic, _new_topic(s), s.shape.partitions),
    "delete_topic": lambda s: p(s.db.delete_topic, s.topic()),
    "update_topic": lambda s: p(s.db.update_topic, QUIET, max_attempts=9),
    "topics": lambda s: s.db.topics,
    "topic": lambda s: p(s.db.topic, T),
    "split_status": lambda s: p(s.db.split_status, T),
    "stats": lambda s: s.db.stats,
    "groups": lambda s: p(s.db.groups, T),
    "group": lambda s: p(s.db.group, T, G),
    "create_group": lambda s: p(s.db.create_group, T, _new_group(s)),
    "delete_group": lambda s: p(s.db.delete_group, T, s.group()),
    "pause_group": lambda s: p(s.db.pause_group, T, s.group()),
    "resume_group": lambda s: p(s.db.resume_group, T, G),
    "update_group": lambda s: p(s.db.update_group, T, s.group(), rate=5),
    "reset_group": lambda s: p(s.db.reset_group, T, s.group(), to="earliest"),
    "group_events": lambda s: _first(s.db.group_events, T, G),
    "retry_now": lambda s: p(s.db.retry_now, T, G),
    "retry_now: ids": lambda s: p(s.db.retry_now, T, G, ids=["unknown"]),
    "dlq.list": lambda s: _first(s.db.dlq.list, T),
    "dlq.inspect": lambda s: p(s.db.dlq.inspect, T, s.letter()),
    "dlq.retry": lambda s: p(s.db.dlq.retry, T, ids=[s.letter()]),
    "dlq.redrive": lambda s: p(s.db.dlq.redrive, T, ids=[s.letter()]),
    "dlq.purge": lambda s: p(s.db.dlq.purge, T, ids=[s.letter()]),
    "schedules.put": lambda s: p(s.db.schedules.put, s.schedule(), T, b"", cron="0 0 29 2 *"),
    **{
        f"schedules.{verb}": lambda s, verb=verb: p(getattr(s.db.schedules, verb), s.schedule())
        for verb in ("get", "pause", "resume", "trigger", "delete", "preview")
    },
    "schedules.list": lambda s: _first(s.db.schedules.list),
    "webhooks.create": lambda s: p(s.db.webhooks.create, QUIET, s.name(), s.hook),
    "webhooks.get": lambda s: p(s.db.webhooks.get, QUIET, s.webhook()),
    "webhooks.update": lambda s: p(s.db.webhooks.update, QUIET, s.webhook(), concurrency=2),
    "webhooks.rotate": lambda s: p(s.db.webhooks.rotate, QUIET, s.webhook()),
    "webhooks.list": lambda s: s.db.webhooks.list,
    "cluster.status": lambda s: s.db.cluster.status,
    "cluster.topic": lambda s: p(s.db.cluster.topic, T),
    "cluster.upgrade_status": lambda s: s.db.cluster.upgrade_status,
    "auth.whoami": lambda s: s.db.auth.whoami,
}

HTTP = {
    "publish": lambda s: p(s.http, "POST", f"{TOPIC}/events", payload="", after=LATER),
    "get_event": lambda s: p(s.http, "GET", f"{TOPIC}/events/{s.pending()[0]}"),
    "cancel_event": lambda s: p(s.http, "DELETE", f"{TOPIC}/events/{s.pending()[0]}"),
    "cancel_event: queued": lambda s: p(
        s.http, "DELETE", f"{TOPIC}/events/{s.fired()[0]}?queued=true"
    ),
    "reschedule_event": lambda s: p(s.http, "PATCH", f"{TOPIC}/events/{s.pending()[0]}", at=FAR_MS),
    "get_story": lambda s: p(s.http, "GET", f"{TOPIC}/story?message_id={s.fired()[0]}"),
    "cancel_events": lambda s: p(s.http, "POST", f"{TOPIC}/cancel", key=s.key()),
    "restore_events": lambda s: p(s.http, "POST", f"{TOPIC}/restore", **s.cancelled()),
    "reschedule_events": lambda s: p(s.http, "POST", f"{TOPIC}/reschedule", key=s.key(), at=FAR_MS),
    "erase_key": lambda s: p(s.http, "POST", f"{TOPIC}/erase", key=s.key(), dry_run=True),
    "describe_erasure": _get(f"{TOPIC}/erasure"),
    "list_events": _get(f"{TOPIC}/events?limit=10"),
    "count_events": _get(f"{TOPIC}/count"),
    "replay": _get(f"{TOPIC}/replay?limit=10"),
    "list_dead_letters": _get(f"{TOPIC}/dead-letters"),
    "list_tasks": _get(f"{TOPIC}/tasks"),
    "list_causes": _get(f"{TOPIC}/dead-letters/causes"),
    "retry_dead_letters": lambda s: p(
        s.http, "POST", f"{TOPIC}/dead-letters/retry", ids=[s.letter()]
    ),
    "purge_dead_letters": lambda s: p(
        s.http, "POST", f"{TOPIC}/dead-letters/purge", ids=[s.letter()]
    ),
    "list_group_events": _get(f"{GROUP}/events"),
    "retry_now": lambda s: p(s.http, "POST", f"{GROUP}/retry", all=True),
    "list_groups": _get(f"{TOPIC}/groups"),
    "get_group": _get(GROUP),
    "list_topics": _get("/topics"),
    "get_topic": _get(TOPIC),
    "list_partitions": _get(f"{TOPIC}/partitions"),
    "get_cluster": _get("/cluster"),
    "get_stats": _get("/stats"),
    "get_timeline": _get("/timeline"),
    "get_history": _get("/history"),
    "list_schedules": _get("/schedules?limit=10"),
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

ROWS = CLIENT | MANY | {f"http.{name}": row for name, row in HTTP.items()} | FRAMEWORKS
