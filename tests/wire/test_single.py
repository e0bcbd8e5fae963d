"""The one-event codec agrees with the columnar one."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.wire import EventBatch, Row, encode_batch, limits
from chronosdb.wire.batch import NOW, TARGETED
from chronosdb.wire.single import encode_single, join_events, single_event

FIELD = st.binary(max_size=5)
ROWS = st.builds(
    Row,
    st.binary(min_size=1, max_size=5),
    st.just(NOW) | st.integers(-5, limits.MAX_TIME_MS),
    FIELD,
    FIELD,
    FIELD,
    st.integers(0, 1),
    st.none(),
)
ROW = Row(b"id", 5, b"key", b"meta", b"payload")


@pytest.mark.long
@given(ROWS, st.none() | st.integers(0, 9))
def test_both_encoders_give_the_same_bytes(row, expires_ms):
    row = row._replace(expires_ms=expires_ms)
    assert encode_single(row) == encode_batch([row])


@pytest.mark.long
@given(st.lists(ROWS, min_size=1, max_size=4))
def test_joined_events_equal_a_batch_of_them(rows):
    events = [event for row in rows if (event := single_event(encode_batch([row])))]
    stamped = [row._replace(due_ms=7) if row.due_ms == NOW else row for row in rows]
    assert join_events(events, 7).blob == encode_batch(stamped)


@pytest.mark.parametrize(
    "change",
    [
        {"message_id": b""},
        {"message_id": bytes(limits.MAX_MESSAGE_ID_BYTES + 1)},
        {"key": bytes(limits.MAX_KEY_BYTES + 1)},
        {"meta": bytes(limits.MAX_META_BYTES + 1)},
        {"payload": bytes(limits.MAX_PAYLOAD_BYTES + 1)},
        {"due_ms": limits.MAX_TIME_MS + 1},
        {"expires_ms": 4},
        {"flags": TARGETED},
    ],
)
def test_an_invalid_event_is_left_to_the_full_check(change):
    assert single_event(encode_batch([ROW._replace(**change)])) is None


def test_damaged_bytes_are_accepted_only_if_the_full_check_accepts_them():
    blob = encode_batch([ROW])
    for at in range(len(blob)):
        assert single_event(blob[:at]) is None
        for value in range(256):
            damaged = blob[:at] + bytes([value]) + blob[at + 1 :]
            if single_event(damaged) is not None:
                EventBatch(damaged).check_limits()
