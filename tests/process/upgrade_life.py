"""Find every pending event, id and ack of a store's earlier lives, and add one of each.

python upgrade_life.py SERVERS NUMBER

NUMBER counts the lives from 0. `rolling_upgrade` runs this with the client of any version.
"""

import sys

from chronosdb.client.sync import connect


def continue_life(db, number):
    db.create_topic("kept", partitions=4)
    assert db.count_pending("kept") == number
    for earlier in range(number + 1):
        result = db.publish("kept", b"", message_id=f"now-{earlier}")
        assert result.duplicate == (earlier < number)
    with db.consume("kept", group="g", mode="shared") as events:
        event = next(events)
        assert event.message_id == f"now-{number}"
        event.ack()
    assert db.group("kept", "g").lag == 0
    db.publish("kept", b"", after=86_400)


if __name__ == "__main__":
    with connect(sys.argv[1], timeout=60) as client:
        continue_life(client, int(sys.argv[2]))
