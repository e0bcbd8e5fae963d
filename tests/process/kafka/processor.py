"""A confluent-kafka process that copies topic "in" to "out" in transactions.

Usage: processor.py SERVERS TRANSACTIONAL_ID. It prints a dot after each commit, aborts every
seventh transaction, and starts again with new clients after any error, as an application would.
"""

import faulthandler
import os
import sys
from contextlib import closing, suppress
from threading import Timer

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

#: Shorter than the defaults, to keep the test short.
TIMEOUT_S = 6


def process(servers, transactional_id):
    common = {"bootstrap.servers": servers, "log_level": 0, "reconnect.backoff.max.ms": 500}
    producer = Producer(
        common | {"transactional.id": transactional_id, "transaction.timeout.ms": TIMEOUT_S * 1000}
    )
    producer.init_transactions(TIMEOUT_S)
    group = {"group.id": "g", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    session = {"session.timeout.ms": 3000, "heartbeat.interval.ms": 300}
    with closing(Consumer(common | group | session)) as consumer:
        consumer.subscribe(["in"])
        count = 0
        while True:
            # One poll at a time: a batch could hold records from before a rebalance.
            if (record := consumer.poll(0.2)) is None or record.error():
                continue
            count += 1
            producer.begin_transaction()
            if count % 7 == 0:
                producer.produce("out", b"aborted", partition=0, headers={"chronos-delay-ms": "1"})
                producer.flush(TIMEOUT_S)
                producer.abort_transaction(TIMEOUT_S)
                producer.begin_transaction()
            copy(record, producer, consumer)
            os.write(1, b".")
            faulthandler.dump_traceback_later(10 * TIMEOUT_S)  # Shows where a stall is.


def copy(record, producer, consumer):
    """Copy a record to two partitions: at once to its own, and with a delay to the last."""
    producer.produce("out", record.value(), partition=record.partition())
    producer.produce("out", record.value(), partition=4, headers={"chronos-delay-ms": "200"})
    offset = TopicPartition("in", record.partition(), record.offset() + 1)
    # This call ignores its timeout, and can block forever once the group's coordinator has left
    # (librdkafka's issues 5456 and 5511). The consumer's heartbeats then hold up every rebalance.
    (watchdog := Timer(4 * TIMEOUT_S, restart)).start()
    try:
        producer.send_offsets_to_transaction(
            [offset], consumer.consumer_group_metadata(), TIMEOUT_S
        )
    finally:
        watchdog.cancel()
    producer.commit_transaction(TIMEOUT_S)


def restart():
    os.write(2, b"send_offsets_to_transaction overran its timeout; restarting\n")
    os.execv(sys.executable, sys.orig_argv)


if __name__ == "__main__":
    while True:
        with suppress(KafkaException):
            process(*sys.argv[1:])
