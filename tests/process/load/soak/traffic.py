"""The work of a soak: steady traffic through every entrance, and things that come and go.

Each activity gets the number of its round. Names contain that number, so that a table that is keyed
by name and never cleaned grows.
"""

import json
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import confluent_kafka
import httpx
import pytest
import trio

from chronosdb.client import AuthError, Client, NotFound, Reject, Worker, connect
from tests.process.harness import now_ms
from tests.process.load.soak import tasks
from tests.support.waiting import once_unused

#: The topics that last for the whole run. The frameworks create their own.
TOPICS: Final = {
    "python": 3,
    "http": 1,
    "kept": 2,
    "kafka": 1,
    "webhook": 1,
    "timers": 1,
    "visits": 1,
}
#: The topics whose group "g" has the setting `history`.
WITH_HISTORY: Final = ("kept", "webhook")
GRANTS: Final = [f"{verb}:*" for verb in ("publish", "consume", "read", "change", "administer")]
#: The pause after a round of each of `Traffic`'s activities, in seconds.
PAUSES_S: Final = {
    "native": 0.5,
    "frameworks": 1,
    "typed_tasks": 0.2,
    "kafka": 1,
    "http": 2,
    "http_kept": 0.3,
    "dashboard": 8,
    "kafka_client": 20,
    "worker": 8,
    "topic": 20,
    "refusals": 8,
    "retention": 60,
}


def _job(number: int) -> dict[str, Any]:
    return {"id": number, "gate": None, "due_ms": now_ms() + 500, "text": "x" * 1000}


def _recent() -> dict[str, Any]:
    """Return the start of a replay that retention does not overtake."""
    return {"by": "published", "start": now_ms() - 20_000}


class Traffic:
    """The activities. They leave nothing behind that retention does not delete."""

    def __init__(
        self, admin: Client, settings: dict[str, Any], producer: trio.Process, history: Path
    ) -> None:
        self._db = admin
        self._settings = settings
        self._producer = producer
        self._history = history
        self._trust = ssl.create_default_context(cafile=settings["ca"])
        self._kafka_config = {
            "bootstrap.servers": settings["kafka"],
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": settings["ca"],
            "sasl.mechanism": "PLAIN",
            "sasl.username": settings["user"],
            "sasl.password": settings["token"],
            "log_level": 0,
        }
        self._kafka = confluent_kafka.Producer(self._kafka_config | {"linger.ms": 50})
        #: One client for each node, whose connection lasts for the whole run.
        self._kept = [self.api(number) for number in range(len(settings["urls"].split(",")))]

    async def aclose(self) -> None:
        for api in self._kept:
            await api.aclose()

    async def native(self, number: int) -> None:
        """Publish a job for the worker or the webhook, and replace a distant timer."""
        topic = "python" if number % 3 else "webhook"
        await self._db.publish(topic, json=_job(number), key=f"key-{number}", after=0.5)
        timer = f"user-{number % 50}"
        await self._db.publish("timers", b"", message_id=timer, after="365d", replace=True)

    async def frameworks(self, number: int) -> None:
        await self._producer.stdin.send_all(json.dumps([_job(number)]).encode() + b"\n")
        assert await self._producer.stdout.receive_some(), "the producer has failed; see its log"

    async def typed_tasks(self, number: int) -> None:
        await tasks.send_and_wait(self._db, self._history, number)

    async def kafka(self, number: int) -> None:
        await trio.to_thread.run_sync(_produce, self._kafka, number, 40)

    async def http(self, number: int) -> None:
        """Publish, pull and ack on a new connection."""
        async with self.api(number) as api:
            await api.post("/topics/http/events", json={"payload": "x", "key": f"key-{number}"})
            pulled = await api.post("/topics/http/groups/g/pull", json={"limit": 9, "wait": "5s"})
            receipts = [event["receipt"] for event in pulled.json()["events"]]
            await api.post("/topics/http/groups/g/ack", json={"receipts": receipts})

    async def http_kept(self, number: int) -> None:
        """Publish, pull and ack on a kept connection, and read the attempts that `history` logs.

        Every fourth job fails at first.
        """
        api = self._kept[number % len(self._kept)]
        name = f"job-{number}"
        event = {"payload": "x", "message_id": name, "key": name}
        await api.post("/topics/kept/events", json=event)
        ends = [("nack", {"delay": 0, "reason": name})] * (number % 4 == 0) + [("ack", {})]
        pull = {"limit": 9, "wait": "5s", "worker": {"host": "soak", "pid": number + 1}}
        for end, fields in ends:
            pulled = await api.post("/topics/kept/groups/g/pull", json=pull)
            receipts = [event["receipt"] for event in pulled.json()["events"]]
            await api.post(f"/topics/kept/groups/g/{end}", json={"receipts": receipts} | fields)
        story = await api.get("/topics/kept/story", params={"message_id": name, "key": name})
        [outcome] = story.json()["groups"]
        assert len(outcome["attempts"]) == len(ends), (outcome, receipts)

    async def dashboard(self, number: int) -> None:
        async with self.api(number) as api:
            for path in ("/cluster", "/timeline", "/topics/timers/events"):
                await api.get(path)
            await api.get("/topics/kafka/replay", params=_recent())

    async def kafka_client(self, number: int) -> None:
        """Let a producer and a consumer group come and go."""
        group = f"kafka-{number}"

        def visit() -> None:
            config = self._kafka_config
            _produce(confluent_kafka.Producer(config | {"enable.idempotence": True}), number, 1)
            consumer = confluent_kafka.Consumer(config | {"group.id": group})
            try:
                consumer.subscribe(["kafka"])
                assert consumer.poll(60).error() is None
            finally:
                consumer.close()

        try:
            await trio.to_thread.run_sync(visit)
        finally:
            await once_unused(self._db.delete_group, "kafka", group)

    async def worker(self, number: int) -> None:
        """Let a user, its worker and their group come and go. The one job fails at first."""
        name = f"visitor-{number}"
        mode = ("shared", "keyed", "fair", "ordered")[number % 4]
        worker = Worker()

        @worker.handler("visits", group=name, mode=mode)
        async def handle(event) -> None:
            assert event.attempt > 1
            worker.stop()

        token = (await self._db.auth.create_user(name, GRANTS)).token
        try:
            async with self._connect(token) as db:
                await db.create_group("visits", name, mode=mode, start="latest")
                await db.update_group("visits", name, history=number % 3 > 0)
                await db.publish("visits", b"", message_id=name, key=name)
                await worker.run(db)
                assert await db.story("visits", name, key=name)
        finally:
            await once_unused(self._db.delete_group, "visits", name)
            await self._db.auth.delete_user(name)

    async def topic(self, number: int) -> None:
        """Let a topic come and go, with a schedule, a webhook and a dead letter."""
        name = f"brief-{number}"
        db = self._db
        worker = Worker()

        @worker.handler(name, group="g")
        async def reject(_event) -> None:
            worker.stop()
            raise Reject("as planned")

        await db.create_topic(name)
        try:
            await db.webhooks.create(name, "hook", self._settings["webhook"])
            await db.schedules.put(name, name, json=_job(number), every="2s", overlap="skip")
            await worker.run(db)
            assert [event async for event in db.replay(name)]
        finally:
            with suppress(NotFound):  # The run can end before these exist.
                await once_unused(db.webhooks.delete, name, "hook")
                await once_unused(db.schedules.delete, name)
            await once_unused(db.delete_topic, name)
            with suppress(NotFound):
                await once_unused(db.delete_topic, f"{name}.dlq")

    async def refusals(self, number: int) -> None:
        """Make requests that fail, and abandon others."""
        with pytest.raises(AuthError):
            async with self._connect(f"wrong-{number}") as db:
                await db.topics()
        async with self.api(number) as api:
            for topic, event in ((f"none-{number}", {"payload": "x"}), ("http", {"at": "never"})):
                with pytest.raises(httpx.HTTPStatusError):
                    await api.post(f"/topics/{topic}/events", json=event)
            with trio.move_on_after(0.3):
                await api.post("/topics/timers/groups/g/pull", json={"wait": "20s"})
        async with self._connect(self._settings["token"]) as db:
            async for _ in db.replay("python", follow=True, **_recent()):
                break

    async def retention(self, _number: int) -> None:
        """Shorten the retention of the topics that the frameworks and tasks create, which is days."""
        for topic in await self._db.topics():
            if (
                topic.name.startswith(("celery", "django", tasks.jobs.name))
                and "__bindings" not in topic.name
            ):
                await self._db.update_topic(topic.name, retention="1m", dedup_window_ms=60_000)

    def api(self, number: int) -> httpx.AsyncClient:
        """Return an HTTP client for each node in turn. It raises unless a request succeeds."""

        async def check(response: httpx.Response) -> None:
            response.raise_for_status()

        urls = self._settings["urls"].split(",")
        return httpx.AsyncClient(
            base_url=f"{urls[number % len(urls)]}/api/v1",
            headers={"authorization": f"Bearer {self._settings['token']}"},
            verify=self._trust,
            timeout=60,
            trust_env=False,
            event_hooks={"response": [check]},
        )

    def _connect(self, token: str):
        return connect(self._settings["servers"], tls=self._settings["ca"], token=token, timeout=60)


def _produce(producer: confluent_kafka.Producer, number: int, count: int) -> None:
    errors = []
    for _ in range(count):
        value = json.dumps(_job(number))
        producer.produce("kafka", value, on_delivery=lambda error, _: errors.append(error))
    producer.flush(60)
    assert errors == [None] * count
