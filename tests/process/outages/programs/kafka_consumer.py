"""A member of a Kafka group. It cannot work while it does not poll, so it ignores gates."""

import json

import confluent_kafka
import jobs

config = {
    "bootstrap.servers": jobs.SETTINGS["kafka"],
    "group.id": "g",
    "auto.offset.reset": "earliest",
}
if jobs.CREDENTIALS:
    config |= {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": jobs.SETTINGS["ca"],
        "sasl.mechanism": "PLAIN",
        "sasl.username": jobs.SETTINGS["user"],
        "sasl.password": jobs.SETTINGS["token"],
    }
consumer = confluent_kafka.Consumer(config)
consumer.subscribe(["kafka"])
while True:
    record = consumer.poll(1)
    if record is not None and record.error() is None:
        jobs.run("kafka", json.loads(record.value()) | {"gate": None})
