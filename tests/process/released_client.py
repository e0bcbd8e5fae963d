"""A user's program that `rolling_upgrade` runs with the released client library.

python released_client.py SERVERS [CA TOKEN]
"""

import os
import sys
from itertools import islice

from chronosdb.client import Event
from chronosdb.client.sync import connect

#: A new name for each run: the checker tells topics apart by name.
TOPIC = f"released-{os.getpid()}"
EVENTS = 12


def check_events(db):
    batch = [Event(payload=b"%d" % n, message_id=f"e{n}") for n in range(EVENTS)]
    payloads = sorted(event.payload for event in batch)
    assert not any(result.duplicate for result in db.publish_many(TOPIC, batch))
    assert all(result.duplicate for result in db.publish_many(TOPIC, batch))
    received = set()
    with db.consume(TOPIC, group="g") as events:
        for event in events:
            received.add(event.payload)
            if event.message_id == "e7":
                event.nack(reason="refused")
            else:
                event.ack()
            if len(received) == EVENTS:
                break
    assert sorted(received) == payloads
    assert sorted(event.payload for event in db.replay(TOPIC)) == payloads
    with db.consume(f"{TOPIC}.dlq", group="g") as letters:
        assert [letter.payload for letter in islice(letters, 1)] == [b"7"]


def check_timers(db):
    db.publish(TOPIC, b"later", message_id="later", after=3600)
    db.reschedule(TOPIC, "later", after=7200)
    assert [event.message_id for event in db.pending(TOPIC)] == ["later"]
    assert db.cancel(TOPIC, "later").outcome == "cancelled"
    assert db.get(TOPIC, "later").state == "cancelled"


def check_administration(db):
    db.schedules.put("yearly", topic=TOPIC, cron="0 0 1 1 *", payload=b"")
    assert [schedule.name for schedule in db.schedules.list()] == ["yearly"]
    assert len(db.groups(TOPIC)) == 1
    assert len(db.cluster.topic(TOPIC)) == 3
    assert db.stats().node_id in {node.name for node in db.cluster.status().nodes}


if __name__ == "__main__":
    credentials = dict(zip(("tls", "token"), sys.argv[2:], strict=False))
    with connect(sys.argv[1], timeout=60, **credentials) as client:
        client.create_topic(TOPIC, 3, max_attempts=1)
        client.create_topic(f"{TOPIC}.dlq")
        check_events(client)
        check_timers(client)
        check_administration(client)
        client.delete_topic(f"{TOPIC}.dlq")
        client.delete_topic(TOPIC)
