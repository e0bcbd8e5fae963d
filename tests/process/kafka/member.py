"""A confluent-kafka consumer process that prints each record before it commits it.

Usage: member.py SERVERS STRATEGY [doomed]. A doomed member kills itself with SIGKILL when a
rebalance asks it to give up partitions.
"""

import os
import signal
import sys
import time

from confluent_kafka import Consumer


def main(servers, strategy, doomed=""):
    def on_revoke(_consumer, partitions):
        if doomed and partitions:
            os.kill(os.getpid(), signal.SIGKILL)

    consumer = Consumer(
        {
            "bootstrap.servers": servers,
            "group.id": "g",
            "auto.offset.reset": "earliest",
            "partition.assignment.strategy": strategy,
            "enable.auto.offset.store": False,
            # Shorter than the defaults, to keep the test short.
            "session.timeout.ms": 4000,
            "heartbeat.interval.ms": 300,
            "auto.commit.interval.ms": 1000,
        }
    )
    consumer.subscribe(["t"], on_revoke=on_revoke)
    while True:
        record = consumer.poll(1)
        if record is not None and not record.error():
            fields = (record.partition(), record.offset(), record.value(), time.time_ns() // 10**6)
            os.write(1, b"%d %d %s %d\n" % fields)
            consumer.store_offsets(record)


if __name__ == "__main__":
    main(*sys.argv[1:])
