"""Publishes jobs through each entrance. Every function makes one attempt."""

from contextlib import suppress
from math import inf

import trio

from chronosdb.client import ChronosError, prepare_event
from tests.handlers.kafka import BROKEN, KafkaClient
from tests.support.kafka import record

#: The entrances whose producers are processes of their own, if the stage is real.
IN_CHILDREN = ("kafka", "released", "celery", "django")
_KAFKA_TIMEOUT_S = 30


class NotSent(Exception):
    """An attempt has failed, and may or may not have stored its events."""


class Producers:
    """One producer for each entrance, which stays connected for the whole program."""

    def __init__(self, world):
        #: The clients for the entrances "native" and "thawed", which their users connect.
        self.native = None
        self.thawed = None
        self._world = world
        self._kafka_client = KafkaClient(world)
        self._turn = 0

    async def send(self, via, jobs):
        """Publish jobs of one topic, or raise NotSent."""
        rows = [self._row(job) for job in jobs]
        topic = self._world.program.topic_of(jobs[0])
        if self._world.program.is_real and via in IN_CHILDREN:
            ids = await self._world.stage.producer(via).ask("send", topic, rows)
            for job, message_id in zip(jobs, ids, strict=True):
                self._world.history.publishes[job].message_id = message_id
            return
        try:
            await getattr(self, f"_{via}")(topic, rows)
        except (ChronosError, *BROKEN) as error:
            raise NotSent(repr(error)) from error

    def _row(self, job):
        """Return the arguments of `prepare_event`. They are the same when a job is repeated."""
        publish = self._world.history.publishes[job]
        row = {
            "payload": self._world.program.payload_of(job),
            "message_id": job.name,
            "key": job.key,
            "meta": {"task": job.key},
        }
        if job.after_s:
            row["at"] = self._world.stage.ms_at(publish.called_s + job.after_s)
        if publish.expires_s < inf:
            row["expires_at"] = self._world.stage.ms_at(publish.expires_s)
        return row

    async def _native(self, topic, rows):
        if len(rows) == 1:
            await self.native.publish(topic, **rows[0])
        else:
            await self.native.publish_many(topic, [prepare_event(topic, **row) for row in rows])

    async def _publisher(self, topic, rows):
        async with self.native.publisher(topic, strict=True) as publisher:
            for row in rows:
                await publisher.send(**row)

    async def _thawed(self, topic, rows):
        await self.thawed.publish(topic, **rows[0])

    async def _http(self, topic, rows):
        """Send a batch as through a load balancer, which tries each machine once."""
        machines = self._world.stage.machines
        problem = "no machine answers"
        self._turn += 1
        rows = [row | {"independent": self._turn % 2 == 0} for row in rows]
        first = self._turn % len(machines)
        for machine in machines[first:] + machines[:first]:
            try:
                with trio.fail_after(12):
                    response = await machine.post(f"/topics/{topic}/batch", {"events": rows})
            except OSError, trio.TooSlowError:
                continue
            if response.is_success:
                return
            problem = response.text
            if response.status_code < 500:
                break
        raise NotSent(problem)

    async def _kafka(self, _topic, rows):
        """Produce as a Kafka client does, which retries by itself."""
        with trio.fail_after(_KAFKA_TIMEOUT_S):
            while True:
                with suppress(*BROKEN):
                    return await self._kafka_client.produce(list(map(_record, rows)))
                await trio.sleep(0.3)


def _record(row):
    headers = {"event_id": row["message_id"]} | ({"schedule_ts": row["at"]} if "at" in row else {})
    task = [("task", row["key"].encode())]
    return record(row["payload"].encode(), key=row["key"].encode(), headers=task, **headers)
