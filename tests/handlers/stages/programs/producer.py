"""A producer with default settings. Each line of its input is a JSON command, and gets an answer.

It imports only the library that its entrance needs, which may be a released client.
"""

import datetime as dt
import json
import sys
from functools import cache
from importlib import import_module

import jobs


def _time(row, field):
    return dt.datetime.fromtimestamp(row[field] / 1000, dt.UTC) if field in row else None


def celery(topic, rows):
    for row in rows:
        import_module("celery_site").handle.apply_async(
            [row["payload"]],
            task_id=row["message_id"],
            headers={"chronos_key": row["key"]},
            eta=_time(row, "at"),
            expires=_time(row, "expires_at"),
            priority=3 if topic.endswith("p3") else None,
        )


def django(topic, rows):
    task = import_module("django_site").handle.using(priority=10 * topic.endswith("high"))
    for row in rows:
        row["message_id"] = task.using(run_after=_time(row, "at")).enqueue(row["payload"]).id


@cache
def _connection():
    if jobs.SETTINGS["kind"] == "kafka":
        return import_module("confluent_kafka").Producer(
            {"bootstrap.servers": jobs.SETTINGS["kafka"]}
        )
    return import_module("chronosdb.client.sync").connect(jobs.SETTINGS["servers"])


def released(topic, rows):
    prepare_event = import_module("chronosdb.client").prepare_event
    _connection().publish_many(topic, [prepare_event(topic, **row) for row in rows])


def kafka(topic, rows):
    errors = []
    for row in rows:
        headers = {"chronos-event-id": row["message_id"]}
        headers |= {"chronos-schedule-ts": str(row["at"])} if "at" in row else {}
        options = {"headers": headers, "on_delivery": lambda error, _: errors.append(error)}
        _connection().produce(topic, row["payload"], row["key"], **options)
    _connection().flush()
    if any(errors):
        raise RuntimeError(next(filter(None, errors)))


def send(topic, rows):
    globals()[jobs.SETTINGS["kind"]](topic, rows)
    return [row["message_id"] for row in rows]


def prepare():
    """Import and connect beforehand, so that no step pays for that."""
    kind = jobs.SETTINGS["kind"]
    if kind in {"celery", "django"}:
        import_module(f"{kind}_site")
    else:
        _connection()


def revoke(ids):
    import_module("celery_site").app.control.revoke(ids)


def ping(workers):
    import_module("celery_site").app.control.ping(timeout=20, limit=workers)


for line in sys.stdin:
    command, *arguments = json.loads(line)
    try:
        answer = {"result": globals()[command](*arguments)}
    except Exception as error:  # noqa: BLE001 - the judge decides whether it was justified
        answer = {"error": repr(error)}
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()
