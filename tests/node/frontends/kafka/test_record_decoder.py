"""The decoder's shortcut for similar records gives the same events as decoding each one alone."""

import pytest

from chronosdb.node.frontends.kafka.record_decoder import InvalidRecord, RecordDecoder, open_batch
from chronosdb.wire import EventBatch
from tests.support.kafka import record, record_batch

NOW_MS = 1_900_000_000_000
TIME = ("chronos-schedule-ts", b"1900000000123")
RECORDS = [
    record(schedule_ts=NOW_MS),
    record(key=b"k", timestamp=NOW_MS, schedule_ts=NOW_MS + 1),
    record(None, schedule_ts=NOW_MS + 2),
    record(key=b"", schedule_ts=NOW_MS + 3),
    record(schedule_ts=NOW_MS, event_id="a"),
    record(schedule_ts="2030-01-01T00:00:00Z"),
    record(delay_ms=5),
    record(headers=[("another-long-header", TIME[1])]),
    record(headers=[TIME, ("h", b"a")]),
    record(headers=[TIME, ("h", b"b")]),
    record(headers=[("h", b"a"), TIME]),
    record(headers=[("h", TIME[1]), TIME]),
    record(headers=[("h", b"1900000000999"), TIME]),
    record(headers=[TIME, ("kafka.timestamp", b"1")]),
    record(headers=[TIME, ("chronos.delivery", b"schedule-ts=%b;" % TIME[1])]),
    record(headers=[TIME, ("chronos.delivery", b"schedule-ts=%d;" % NOW_MS)]),
    record(headers=[(TIME[0], b"%d" % NOW_MS), ("chronos.delivery", b"schedule-ts=%d;" % NOW_MS)]),
]


def decoded(*records):
    """Return the fields of the last record's event. A generated id is None."""
    header, data = open_batch(record_batch(*records), 2**20)
    decoder = RecordDecoder(header, NOW_MS, b"generated")
    list(decoder.steps(data))
    batch = EventBatch(decoder.events())
    i = len(records) - 1
    message_id = None if batch.message_id(i).startswith(b"generated") else batch.message_id(i)
    return message_id, batch.due[i], batch.flags[i], batch.key(i), batch.meta(i), batch.payload(i)


def test_a_record_does_not_depend_on_the_first_of_its_batch():
    for first in RECORDS:
        assert [decoded(first, one) for one in RECORDS] == list(map(decoded, RECORDS)), first


@pytest.mark.parametrize(
    "text", ["0000000005000", "19000000000x0", "+900000000000", "1_900_000_000"]
)
def test_a_malformed_time_of_the_usual_length_is_refused(text):
    with pytest.raises(InvalidRecord, match="record 1 of"):
        decoded(RECORDS[0], record(schedule_ts=text))
