import pytest
from aiokafka.partitioner import DefaultPartitioner
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.wire import partition_for
from chronosdb.wire.routing import likely_partitions


#: Also in docs/protocol.md. Changing these would make stored events unfindable.
@pytest.mark.parametrize(
    ("key", "message_id", "partitions", "expected"),
    [
        (None, b"pay-42", 1, 0),
        (None, b"pay-42", 4, 1),
        (None, b"123456789", 1024, 294),
        (b"123456789", b"pay-42", 1024, 294),
        (b"u7", b"pay-42", 4, 3),
    ],
)
def test_golden_vectors(
    key: bytes | None, message_id: bytes, partitions: int, expected: int
) -> None:
    assert partition_for(key, message_id, partitions) == expected


@pytest.mark.long
@given(st.none() | st.binary(min_size=1), st.binary(min_size=1), st.integers(1, 1024))
def test_key_determines_the_partition(
    key: bytes | None, message_id: bytes, partitions: int
) -> None:
    found = partition_for(key, message_id, partitions)
    assert 0 <= found < partitions
    if key is not None:
        assert found == partition_for(key, b"another", partitions)


@pytest.mark.long
@given(st.binary(min_size=1, max_size=40), st.integers(1, 1024))
def test_the_likely_partitions_include_that_of_a_kafka_client(key: bytes, count: int) -> None:
    everywhere = list(range(count))
    java = DefaultPartitioner()(key, everywhere, everywhere)
    assert likely_partitions(key, count) == {partition_for(key, b"", count), java}
