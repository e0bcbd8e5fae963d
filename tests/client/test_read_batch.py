import pytest
from hypothesis import given

from chronosdb.client.consuming.read_batch import ReadBatch
from chronosdb.wire import Row, encode_batch
from chronosdb.wire.text import text_id
from tests.wire.strategies import ROW_LISTS


@pytest.mark.long
@given(ROW_LISTS)
def test_decoded_columns_match_the_events(events: list[Row]) -> None:
    batch = ReadBatch(encode_batch(events))
    assert batch.message_ids == [text_id(event.message_id) for event in events]
    assert batch.payloads == [event.payload for event in events]
