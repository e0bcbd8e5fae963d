"""The publishing and receiving workloads, through librdkafka."""

from __future__ import annotations

import time
from collections.abc import Generator
from contextlib import ExitStack, closing

import anyio
import confluent_kafka as kafka

from bench.errors import BenchError
from bench.load import Load, now_ms, payload
from bench.receiving import BATCH_EVENTS, Receipts
from bench.stopwatch import Counted, Stopwatch


async def publish(address: str, load: Load) -> Counted:
    """Schedule `load` with an idempotent producer; measured from the first send to the last ack."""
    errors = []
    producer = kafka.Producer(
        {
            "bootstrap.servers": address,
            "enable.idempotence": True,
            "batch.num.messages": load.batch,
            "linger.ms": 100,  # Batches fill up, and so match those of the native client.
            "delivery.report.only.error": True,
            "on_delivery": lambda error, _: errors.append(error),
        }
    )
    # Getting a producer id takes librdkafka up to a second. Cancelling an unknown id stores nothing.
    producer.produce(load.topic, None, headers=[("chronos-event-id", b"none")])
    producer.flush(60)
    watch = Stopwatch()
    for start in range(0, load.count, load.batch):
        numbers = range(start, min(start + load.batch, load.count))
        # An idempotent librdkafka has five batches in flight, and burns CPU while a sixth waits.
        while len(producer) > 4 * load.batch:
            producer.poll(0)
            await anyio.sleep(0.002)
        for number, due_ms in zip(numbers, load.dues(numbers), strict=True):
            headers = [("chronos-schedule-ts", b"%d" % due_ms)]
            producer.produce(load.topic, payload(number), headers=headers)
    if producer.flush(60) or errors:
        raise BenchError(f"the Kafka producer failed: {errors[:1] or 'timed out'}")
    return watch.counted(load.count)


async def drain(address: str, topic: str, count: int) -> Counted:
    """Read the values of `count` fired events."""
    with closing(_consumer(address, topic)) as consumer:
        watch = Stopwatch()
        seen = 0
        until_ms = now_ms() + 60_000
        while seen < count and now_ms() < until_ms:
            seen += sum(bool(one.value()) for one in consumer.consume(BATCH_EVENTS, 0.05))
        return watch.counted(seen)


async def receive(address: str, topic: str, count: int, until_ms: int) -> Receipts:
    """Record the first `count` events of `topic`, or as many as come before `until_ms`."""
    receipts = Receipts()
    with closing(_consumer(address, topic)) as consumer:
        while len(receipts.offsets) < count and now_ms() < until_ms:
            if (message := consumer.poll(0.1)) is not None:
                receipts.received_ns.append(time.time_ns())
                receipts.due_ms.append(int(message.headers()[0][1]))
                receipts.offsets.append(message.offset())
    return receipts


def settings_for(address: str, ca_file: str | None, token: str | None) -> dict[str, str]:
    """Return the settings with which a client connects, as the administrator if there is a token."""
    if ca_file is None or token is None:
        return {"bootstrap.servers": address}
    return {
        "bootstrap.servers": address,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": ca_file,
        "sasl.mechanism": "PLAIN",
        "sasl.username": "admin",
        "sasl.password": token,
    }


def one_by_one(
    settings: dict[str, str], topic: str, value: str, delay_ms: int
) -> Generator[None, None, None]:
    """Produce one record in each step. Without a delay, also fetch it and commit its offset."""
    errors = []
    producer = kafka.Producer({**settings, "linger.ms": 0})
    headers = [("chronos-delay-ms", b"%d" % delay_ms)]
    with ExitStack() as stack:
        if not delay_ms:
            consumer = kafka.Consumer({**settings, "group.id": topic, "enable.auto.commit": False})
            stack.callback(consumer.close)
            consumer.assign([kafka.TopicPartition(topic, 0, 0)])
        while True:
            producer.produce(
                topic, value, headers=headers, on_delivery=lambda e, _: errors.append(e)
            )
            if error := "timed out" if producer.flush(60) else errors.pop():
                raise BenchError(f"the Kafka producer failed: {error}")
            if not delay_ms:
                message = consumer.poll(60)
                if error := "timed out" if message is None else message.error():
                    raise BenchError(f"the Kafka consumer failed: {error}")
                consumer.commit(message, asynchronous=False)
            yield


def _consumer(address: str, topic: str) -> kafka.Consumer:
    # By default, librdkafka stops fetching for a second whenever its queue is full.
    settings = {"group.id": "bench", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    consumer = kafka.Consumer({"bootstrap.servers": address, **settings})
    consumer.list_topics(topic, timeout=60)
    consumer.assign([kafka.TopicPartition(topic, 0, 0)])
    return consumer
