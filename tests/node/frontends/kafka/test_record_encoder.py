"""The encoder's shortcuts for similar events give the same records as encoding each one alone."""

import msgspec
import pytest

from chronosdb.node.api.kafka.fired_log import FiredEvents
from chronosdb.node.frontends.kafka.record_encoder import RecordEncoder
from chronosdb.wire import EventBatch, Row, encode_batch
from tests.support.kafka import records_in

NOW_MS = 1_900_000_000_000
COUNT = 40


def produced(n, **changes):
    meta = {"text": f"é{n:03}", "empty": "", "raw": bytes([n, 0]) * 40} | changes
    meta["kafka.timestamp"] = meta.pop("timestamp", NOW_MS - 9000 * n)
    return Row(b"id%d" % n, NOW_MS + n, b"", msgspec.msgpack.encode(meta), b"value")


def scheduled(n):
    return produced(n, **{"chronos-schedule-ts": str(NOW_MS + n), "chronos-event-id": f"{n:03}"})


def native(n):
    return Row(b"id%d" % n, NOW_MS + n, b"", b"", b"value")


def fetched(rows, limit=2**20):
    batch = EventBatch(encode_batch(rows))
    encoder = RecordEncoder(FiredEvents(0, list(batch.due), [(0, batch, range(len(rows)))]), limit)
    list(encoder.steps())
    assert encoder.count == 1 or len(encoder.batch()) <= limit
    return [(r.timestamp, r.key, r.value, r.headers) for r in records_in(encoder.batch())]


def test_similar_records_keep_their_own_headers_and_timestamps():
    headers = [("text", "é007".encode()), ("empty", b""), ("raw", b"\7\0" * 40)]
    found = fetched([produced(n) for n in range(COUNT)])
    assert found[7] == (NOW_MS - 63_000, None, b"value", headers)


ODD = {
    "other name": produced(1)._replace(meta=produced(1).meta.replace(b"text", b"next")),
    "other lengths": produced(1, text="é01", empty="x"),
    "number": produced(1, empty=7),
    "numeric delay": produced(1, **{"chronos-delay-ms": 7, "chronos-event-id": None}),
    "null header": produced(1, empty=None),
    "huge timestamp": produced(1, timestamp=2**64 - 1),
    "float timestamp": produced(1, timestamp=1.5),
    "malformed": produced(1)._replace(meta=b"\xc1" + produced(1).meta[1:]),
    "many headers": produced(1, **{f"h{n}": "x" for n in range(12)}),
    "null value": produced(1, **{"kafka.null_value": "1"})._replace(payload=b""),
    "empty key": produced(1, **{"kafka.empty_key": True}),
    "key": produced(1)._replace(key=b"k", payload=b""),
    "expiring": produced(1)._replace(expires_ms=2 * NOW_MS),
    "native": native(1)._replace(due_ms=-5, payload=b""),
}


@pytest.mark.parametrize("odd", ODD.values(), ids=ODD)
@pytest.mark.parametrize("usual", [produced, scheduled, native])
def test_an_event_does_not_depend_on_its_neighbors(usual, odd):
    others = [usual(n) for n in range(COUNT)]
    for rows in ([odd, *others], [*others, odd], [odd] * COUNT):
        assert fetched(rows) == [fetched([row])[0] for row in rows]


def test_a_batch_ends_with_the_last_record_that_fits():
    rows = [produced(n, timestamp=NOW_MS) for n in range(COUNT)]
    whole = fetched(rows)
    header_bytes = 61
    record_bytes = 117
    for count in (1, 2, COUNT - 1):
        assert fetched(rows, header_bytes + count * record_bytes) == whole[:count]
        assert fetched(rows, header_bytes + (count + 1) * record_bytes - 1) == whole[:count]
