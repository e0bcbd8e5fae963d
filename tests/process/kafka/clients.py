"""Five unmodified Kafka clients behind one interface.

Usage: clients.py CLIENT SERVERS. Each input line is a JSON array of a method and its arguments.

All settings are the defaults, except that a new group starts at the earliest offset. Each client
uses a topic and a group of its own name. A record's value is its due time, and `consume` returns
(offset, due time, time of receipt) triples and commits.
"""

import asyncio
import json
import subprocess
import sys
import time
from contextlib import asynccontextmanager, closing
from itertools import islice
from pathlib import Path

import aiokafka
import aiokafka.admin
import confluent_kafka
import confluent_kafka.admin
import kafka

HEADER = "chronos-schedule-ts"
PARTITIONS = 3
TIMEOUT_S = 60


def now_ms():
    return time.time_ns() // 1_000_000


def due_times(delays_ms):
    start_ms = now_ms()
    return [b"%d" % (start_ms + delay_ms) for delay_ms in delays_ms]


class Client:
    def __init__(self, servers):
        self.servers = servers
        self.name = type(self).__name__


class Confluent(Client):
    @property
    def config(self):
        return {"bootstrap.servers": self.servers}

    def create(self):
        admin = confluent_kafka.admin.AdminClient(self.config)
        topic = confluent_kafka.admin.NewTopic(self.name, PARTITIONS)
        admin.create_topics([topic])[self.name].result()

    def schedule(self, delays_ms):
        producer = confluent_kafka.Producer(self.config)
        producer.list_topics(self.name, TIMEOUT_S)
        for due in due_times(delays_ms):
            producer.produce(self.name, due, b"key", headers={HEADER: due})
        assert producer.flush(TIMEOUT_S) == 0

    def consume(self, count):
        config = self.config | {"group.id": self.name, "auto.offset.reset": "earliest"}
        with closing(confluent_kafka.Consumer(config)) as consumer:
            consumer.subscribe([self.name])
            records = (consumer.poll(TIMEOUT_S) for _ in range(count))
            return [(record.offset(), int(record.value()), now_ms()) for record in records]

    def delete(self):
        admin = confluent_kafka.admin.AdminClient(self.config)
        name = self.name
        assert name in [group.group_id for group in admin.list_consumer_groups().result().valid]
        assert admin.describe_consumer_groups([name])[name].result().state.name == "EMPTY"
        topic = confluent_kafka.admin.ConfigResource("topic", name)
        assert admin.describe_configs([topic])[topic].result()["retention.ms"].value == "-1"
        admin.delete_consumer_groups([name])[name].result()
        admin.delete_topics([name])[name].result()


class KafkaPython(Client):
    def create(self):
        with closing(kafka.KafkaAdminClient(bootstrap_servers=self.servers)) as admin:
            admin.create_topics({self.name: {"num_partitions": PARTITIONS}})

    def schedule(self, delays_ms):
        with closing(kafka.KafkaProducer(bootstrap_servers=self.servers)) as producer:
            producer.partitions_for(self.name)
            dues = due_times(delays_ms)
            for sent in [producer.send(self.name, due, b"key", [(HEADER, due)]) for due in dues]:
                sent.get(TIMEOUT_S)

    def consume(self, count):
        consumer = kafka.KafkaConsumer(
            self.name,
            bootstrap_servers=self.servers,
            group_id=self.name,
            auto_offset_reset="earliest",
        )
        with closing(consumer):
            return [(r.offset, int(r.value), now_ms()) for r in islice(consumer, count)]

    def delete(self):
        with closing(kafka.KafkaAdminClient(bootstrap_servers=self.servers)) as admin:
            assert self.name in [group["group_id"] for group in admin.list_groups()]
            assert admin.describe_groups([self.name])[self.name]["group_state"] == "Empty"
            assert admin.delete_groups([self.name]) == {self.name: "OK"}
            admin.delete_topics([self.name])


def blocking(method):
    return lambda *args: asyncio.run(asyncio.wait_for(method(*args), TIMEOUT_S))


class Aiokafka(Client):
    @asynccontextmanager
    async def _admin(self):
        admin = aiokafka.admin.AIOKafkaAdminClient(bootstrap_servers=self.servers)
        await admin.start()
        yield admin
        await admin.close()

    @blocking
    async def create(self):
        async with self._admin() as admin:
            await admin.create_topics([aiokafka.admin.NewTopic(self.name, PARTITIONS, 1)])

    @blocking
    async def schedule(self, delays_ms):
        async with aiokafka.AIOKafkaProducer(bootstrap_servers=self.servers) as producer:
            for due in due_times(delays_ms):
                await producer.send(self.name, due, b"key", headers=[(HEADER, due)])

    @blocking
    async def consume(self, count):
        async with aiokafka.AIOKafkaConsumer(
            self.name,
            bootstrap_servers=self.servers,
            group_id=self.name,
            auto_offset_reset="earliest",
        ) as consumer:
            records = [(await consumer.getone(), now_ms()) for _ in range(count)]
            return [(record.offset, int(record.value), at_ms) for record, at_ms in records]

    @blocking
    async def delete(self):
        async with self._admin() as admin:
            assert (self.name, "consumer") in await admin.list_consumer_groups()
            assert await admin.list_consumer_group_offsets(self.name)
            await admin.delete_topics([self.name])


class Kcat(Confluent):
    """kcat has no admin commands, so it inherits them."""

    def schedule(self, delays_ms):
        for due in due_times(delays_ms):
            command = self._kcat("-P", "-t", self.name, "-k", "key", "-H", f"{HEADER}={int(due)}")
            subprocess.run(command, input=due, check=True)

    def consume(self, count):
        group = ("-G", self.name, "-X", "auto.offset.reset=earliest")
        command = self._kcat(*group, "-u", "-c", str(count), "-f", "%o %s\n", self.name)
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            return [(*map(int, line.split()), now_ms()) for line in process.stdout]

    def _kcat(self, *arguments):
        return ["kcat", "-b", self.servers, *arguments]


class KafkaJs(Client):
    def create(self):
        self.run("create", PARTITIONS)

    def schedule(self, delays_ms):
        self.run("schedule", delays_ms)

    def consume(self, count):
        return self.run("consume", count)

    def delete(self):
        self.run("delete", None)

    def run(self, step, argument):
        script = Path(__file__).with_name("kafkajs_client.js")
        command = ["node", script, self.servers, self.name, step, json.dumps(argument)]
        return json.loads(subprocess.check_output(command, timeout=TIMEOUT_S).splitlines()[-1])


if __name__ == "__main__":
    client = globals()[sys.argv[1]](sys.argv[2])
    for method, *arguments in map(json.loads, sys.stdin):
        print(json.dumps(getattr(client, method)(*arguments)), flush=True)  # noqa: T201
