from signal import Signals
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import MetaValue
from chronosdb.wire.limits import MAX_META_BYTES
from chronosdb.wire.meta import decode_meta, encode_meta

VALUES = (
    st.text()
    | st.binary()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.booleans()
    | st.none()
)


@pytest.mark.long
@given(st.dictionaries(st.text(max_size=20), VALUES, max_size=8))
def test_headers_round_trip(meta: dict[str, MetaValue]) -> None:
    assert decode_meta(encode_meta(meta)) == meta


@pytest.mark.parametrize(
    "meta",
    [
        "a",
        [("a", 1)],
        {1: "a"},
        {"a": [1]},
        {"a": {}},
        {"a": object()},
        {"a": bytearray(1)},
        {"a": 2**64},
        {"a": "\ud800"},
        {"a": b"x" * MAX_META_BYTES},
    ],
)
def test_invalid_headers_are_rejected(meta: Any) -> None:
    with pytest.raises(InvalidArgument, match="meta"):
        encode_meta(meta)


def test_subclass_values_are_encoded_as_their_base_type() -> None:

    class Safe(str):
        __slots__ = ()

    assert decode_meta(encode_meta({Safe("a"): Safe("b"), "n": Signals.SIGINT})) == {
        "a": "b",
        "n": 2,
    }


@pytest.mark.long
@given(st.binary(min_size=1, max_size=60))
def test_any_bytes_decode_to_a_map_with_string_keys(raw: bytes) -> None:
    assert all(isinstance(name, str) for name in decode_meta(raw))


@pytest.mark.parametrize(
    "raw",
    [b"\x01", b"\x81\x01\x01", b"\x81\xa1a" + b"\x91" * 60_000],
    ids=["no map", "a number as a name", "a nesting bomb"],
)
def test_malformed_headers_are_returned_as_raw_bytes(raw: bytes) -> None:
    assert decode_meta(raw) == {"undecodable": raw}
