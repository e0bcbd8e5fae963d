"""The ways into the product. Each makes the same calls, and answers in the model's terms."""

import threading
from functools import partial
from queue import SimpleQueue

import trio

from chronosdb.client import CancelPeriod, Conflict, InvalidArgument, Overloaded
from chronosdb.client.sync import SyncClient
from chronosdb.client.sync.bridge import Bridge
from chronosdb.client.sync.portal import open_portal
from tests.spec.world import TOPIC, to_ms
from tests.support.kafka import record

_INVALID_RECORD = 87


def event_fields(content):
    """Return the arguments of a publish, besides the payload."""
    fields = {"message_id": content.id, "key": content.key, "at": to_ms(content.at)}
    fields |= {"expires_at": to_ms(content.expires), "meta": headers_of(content)}
    return _given(fields)


def headers_of(content):
    return {"h": content.header} | _given({"task": content.task})


def _pending_options(effect):
    """Return the arguments that say what a publish does to a pending event with its id."""
    hours = effect.content.max_wait
    options = {"replace": effect.verb == "replace", "max_wait": hours and f"{round(hours * 60)}m"}
    options["until"] = effect.content.until
    return _given(options | {"if_pending": "keep" if effect.verb == "keep" else None})


def http_event(content):
    return event_fields(content) | {"payload": content.payload.decode()}


def _given(fields):
    return {name: value for name, value in fields.items() if value is not None}


def _flags(reach):
    return {} if reach == "pending" else {reach: True}


class Native:
    """The async client."""

    def __init__(self, world):
        self._db = world.db

    async def _call(self, method, *args, **options):
        return await _attribute(self._db, method)(TOPIC, *args, **options)

    async def publish(self, effect):
        content = effect.content
        try:
            done = await self._call(
                "publish", content.payload, **event_fields(content), **_pending_options(effect)
            )
        except Conflict:
            return "conflict"
        except InvalidArgument:
            return "invalid"
        return f"duplicate {done.state}" if done.duplicate else "stored"

    async def publish_refused(self):
        """Publish an event that the model never gets, and return the error's code."""
        try:
            await self._call("publish", b"refused")
        except Overloaded as error:
            return error.code
        return "stored"

    async def cancel(self, message_id, key, reach):
        return (await self._call("cancel", message_id, key=key, **_flags(reach))).outcome

    async def reschedule(self, message_id, key, at):
        try:
            return (await self._call("reschedule", message_id, key=key, at=to_ms(at))).outcome
        except InvalidArgument:
            return "invalid"

    async def cancel_where(self, key, end, reach, task):
        period = CancelPeriod()
        count = await self._call(
            "cancel_where", key=key, task=task, end=to_ms(end), period=period, **_flags(reach)
        )
        return count, period.cancel_id

    async def restore(self, cancels, key, overdue, dry_run):
        options = {**cancels, "key": key, "overdue": overdue, "dry_run": dry_run}
        try:
            done = await self._call("restore_cancelled", **options)
        except Conflict:
            return "conflict"
        return done.restored, done.overdue

    async def delete_topic(self):
        try:
            return await self._call("delete_topic")
        except Conflict:
            return "conflict"

    async def begin_split(self, partitions, pause_s):
        await self._call("split_topic", partitions, max_pause=pause_s, wait=False)

    async def split_phase(self):
        return (await self._call("split_status")).phase

    async def get(self, message_id, key):
        event = await self._call("get", message_id, key=key)
        return event and (event.partition, event.offset, event.state, event.payload)

    async def count_pending(self, key, task=None):
        return await self._call("count_pending", key=key, task=task)

    async def erase(self, key):
        done = await self._call("erase", key=key)
        return done.events, done.pending, done.dead_letters

    async def retry_now(self, group, message_id):
        return await self._call("retry_now", group, ids=message_id and [message_id])

    async def handle_letter(self, action, message_id, group):
        return await self._call(f"dlq.{action}", ids=[message_id], **_given({"group": group}))

    async def create_group(self, group, mode, start):
        await self._call("create_group", group, mode=mode, start=start)

    async def reset_group(self, group, to):
        await self._call("reset_group", group, to=to, force=True)

    async def delete_group(self, group):
        await self._call("delete_group", group)

    async def pause_group(self, group, paused):
        await self._call("pause_group" if paused else "resume_group", group)

    async def update_group(self, group, settings):
        try:
            await self._call("update_group", group, **settings)
        except Conflict:
            return "conflict"
        return None

    async def update_topic(self, settings):
        await self._call("update_topic", **settings)


class Blocking(Native):
    """The blocking client. The event loop waits for its thread, so that no virtual time is lost."""

    async def _call(self, method, *args, **options):
        started = SimpleQueue()
        results = []

        def run(db):
            try:
                results.append(_attribute(db, method)(TOPIC, *args, **options))
            except Exception as error:  # noqa: BLE001 - raised again below
                results.append(error)
            started.put(None)

        async with open_portal() as portal:
            start = portal.start
            portal.start = lambda call: (start(call), started.put(call))
            thread = threading.Thread(target=run, args=[SyncClient(Bridge(portal), self._db)])
            thread.start()
            while (call := started.get()) is not None:
                while not call.result.done:  # noqa: ASYNC110 - it has no async wait
                    await trio.sleep(0.01)
            thread.join()
        if isinstance(results[0], Exception):
            raise results[0]
        return results[0]


def _attribute(target, path):
    for name in path.split("."):
        target = getattr(target, name)
    return target


class Http:
    """The HTTP API."""

    def __init__(self, world):
        self._world = world
        #: The `age_ms` in the answer to the last publish.
        self.age_ms = None

    async def send(self, method, path, query=None, body=None, *, may_fail=()):
        """Return the status and the body of a response that succeeds, or fails as expected."""
        response = await self._world.api().send(
            method, f"/topics/{TOPIC}{path}", params=_given(query or {}), json=body
        )
        assert response.is_success or response.status_code in may_fail, response.text
        return response.status_code, response.json() if response.content else None

    async def publish(self, effect):
        content = effect.content
        query = _pending_options(effect)
        body = http_event(content)
        status, done = await self.send("POST", "/events", query, body, may_fail={400, 409})
        if status >= 400:
            return "conflict" if status == 409 else "invalid"
        self.age_ms = done.get("age_ms")
        return f"duplicate {done['state']}" if done["duplicate"] else "stored"

    async def publish_refused(self):
        _, done = await self.send("POST", "/events", body={"payload": "refused"}, may_fail={503})
        return done.get("code", "stored")

    async def _change(self, method, message_id, query, body=None):
        path = f"/events/{message_id}"
        status, done = await self.send(method, path, query, body, may_fail={400, 404, 409})
        return "invalid" if status == 400 else done.get("details", done)["outcome"]

    async def cancel(self, message_id, key, reach):
        return await self._change("DELETE", message_id, {"key": key} | _flags(reach))

    async def cancel_at(self, event, reach):
        place = {"partition": event.partition, "offset": event.offset}
        return await self._change("DELETE", event.content.id, place | _flags(reach))

    async def reschedule(self, message_id, key, at):
        return await self._change("PATCH", message_id, {"key": key}, {"at": to_ms(at) or "now"})

    async def cancel_where(self, key, end, reach, task):
        body = _given({"key": key, "task": task, "end": to_ms(end), "all": True}) | _flags(reach)
        _, done = await self.send("POST", "/cancel", body=body)
        return done["count"], done["cancel_id"]

    async def restore(self, cancels, key, overdue, dry_run):
        body = _given({**cancels, "key": key, "overdue": overdue, "dry_run": dry_run})
        status, done = await self.send("POST", "/restore", body=body, may_fail={409})
        return "conflict" if status == 409 else (done["count"], done["left_alone"]["overdue"])

    async def delete_topic(self):
        status, _ = await self.send("DELETE", "", may_fail={409})
        return "conflict" if status == 409 else None

    async def begin_split(self, partitions, pause_s):
        await self.send("POST", "/split", body={"partitions": partitions, "max_pause": pause_s})

    async def split_phase(self):
        return (await self.send("GET", "/split"))[1]["phase"]

    async def get(self, message_id, key):
        status, event = await self.send(
            "GET", f"/events/{message_id}", {"key": key}, may_fail={404}
        )
        if status == 404:
            return None
        return event["partition"], event["offset"], event["state"], event["payload"].encode()

    async def count_pending(self, key, task=None):
        return (await self.send("GET", "/count", {"key": key, "task": task}))[1]["count"]

    async def erase(self, key):
        _, done = await self.send("POST", "/erase", body={"key": key})
        assert not done["more"]
        return done["events"], done["pending"], done["dead_letters"]

    async def retry_now(self, group, message_id):
        body = {"ids": [message_id]} if message_id else {"all": True}
        return (await self.send("POST", f"/groups/{group}/retry", body=body))[1]["count"]

    async def handle_letter(self, action, message_id, group):
        body = _given({"ids": [message_id], "group": group})
        return (await self.send("POST", f"/dead-letters/{action}", body=body))[1]["count"]

    async def create_group(self, group, mode, start):
        await self.send("PUT", f"/groups/{group}", body={"mode": mode, "start": start})

    async def reset_group(self, group, to):
        await self.send("POST", f"/groups/{group}/reset", body={"to": to, "force": True})

    async def delete_group(self, group):
        await self.send("DELETE", f"/groups/{group}")

    async def pause_group(self, group, paused):
        await self.send("POST", f"/groups/{group}/{'pause' if paused else 'resume'}", body={})

    async def update_group(self, group, settings):
        body = {"settings": settings}
        status, _ = await self.send("PATCH", f"/groups/{group}", body=body, may_fail={409})
        return "conflict" if status == 409 else None

    async def update_topic(self, settings):
        await self.send("PATCH", "", body={"settings": settings})


class Kafka:
    """A Kafka producer, which chooses the partition itself."""

    def __init__(self, world, last_partition=None, producer_id=None):
        """With `last_partition`, first send that one a record that cancels nothing.

        With `producer_id`, use the sequence number of such a record again, and then send a retry.
        """
        self._producer_id = producer_id
        self._world = world
        self._last_partition = last_partition
        self.knows_count = False

    async def publish(self, content, partition):
        """Return whether the record was accepted."""
        time = _given({"schedule_ts": to_ms(content.at)})
        headers = [(name, value.encode()) for name, value in headers_of(content).items()]
        return await self._produce(partition, content, content.payload, headers=headers, **time)

    async def cancel(self, content, partition):
        assert await self._produce(partition, content, None)

    async def _produce(self, partition, content, value, **options):
        key = content.key and content.key.encode()
        nothing = record(None, key=b"unused", event_id="unused", timestamp=0)
        async with self._world.kafka(partition) as raw:
            if self._last_partition:  # It is refused if another node leads that partition.
                result = await raw.produce(nothing, partition=self._last_partition)
                self.knows_count = not result.error_code
            one = record(value, key=key, event_id=content.id, **options)
            if self._producer_id is not None:
                numbers = {"partition": partition, "sequence": 0, "producer_id": self._producer_id}
                send = partial(raw.produce, **numbers)
                assert not (await send(nothing)).error_code
                code = (await send(one)).error_code
                assert (await send(one)).error_code == code
            else:
                code = (await raw.produce(one, partition=partition)).error_code
        assert code in {0, _INVALID_RECORD}, code
        return not code


def add_effect(tx, effect):
    content = effect.content
    if effect.verb == "cancel":
        tx.cancel(TOPIC, content.id, key=content.key)
    elif effect.verb == "reschedule":
        tx.reschedule(TOPIC, content.id, key=content.key, at=to_ms(content.at))
    else:
        tx.publish(TOPIC, content.payload, **event_fields(content), **_pending_options(effect))


async def commit(block, effect):
    """Commit one effect in a transaction's block."""
    async with block as tx:
        add_effect(tx, effect)


ENTRANCES = {"native": Native, "blocking": Blocking, "http": Http}
