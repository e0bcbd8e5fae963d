from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.wire import partition_for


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


@given(st.none() | st.binary(min_size=1), st.binary(min_size=1), st.integers(1, 1024))
def test_key_determines_the_partition(
    key: bytes | None, message_id: bytes, partitions: int
) -> None:
    found = partition_for(key, message_id, partitions)
    assert 0 <= found < partitions
    if key is not None:
        assert found == partition_for(key, b"another", partitions)
