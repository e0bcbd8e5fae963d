"""Single events through librdkafka."""

from collections.abc import Generator
from contextlib import ExitStack

import confluent_kafka as kafka

from bench.errors import BenchError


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


def one_by_one(settings: dict[str, str], topic: str, value: str, delay_ms: int) -> Generator[None]:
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
