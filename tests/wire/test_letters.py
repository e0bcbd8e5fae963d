"""Adding and removing failure details preserves the original headers."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosdb.wire.letters import (
    FailureInfo,
    dead_letter_topic,
    split_failure_info,
    with_failure_info,
)

FACTS = FailureInfo("bad", "billing", 3, "orders", 1, 7, "pay-42", 1_700_000_000_000)
AWKWARD = ["reason", "original.reason", "original.original.x", "original.", "undecodable", "offset"]

names = st.sampled_from(AWKWARD) | st.text(max_size=8)
values = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text() | st.binary()
nested = st.recursive(values, lambda inner: st.lists(inner, max_size=3), max_leaves=5)


@pytest.mark.long
@given(st.dictionaries(names, nested, max_size=8), st.integers(1, 3))
def test_headers_round_trip(headers: dict[str, object], times: int) -> None:
    """Covers colliding names and events that are dead-lettered repeatedly."""
    meta = msgspec.msgpack.encode(headers) if headers else b""
    letter = meta
    for _ in range(times):
        letter = with_failure_info(letter, FACTS)
        assert msgspec.msgpack.decode(letter).items() >= {"reason": "bad", "offset": 7}.items()
    for _ in range(times):
        failure, letter = split_failure_info(letter)
        assert failure == FACTS
    assert letter == meta


@given(st.binary(max_size=40))
def test_malformed_headers_round_trip(meta: bytes) -> None:
    failure, back = split_failure_info(with_failure_info(meta, FACTS))
    assert failure == FACTS
    try:
        own = msgspec.msgpack.decode(meta, type=dict[str, object]) if meta else {}
    except msgspec.MsgspecError, UnicodeDecodeError:
        assert back == meta
    else:  # The encoding may differ.
        assert (msgspec.msgpack.decode(back) if back else {}) == own


@pytest.mark.parametrize(
    "meta",
    [
        b"",
        b"\xff",
        b"\x81\xa1a\x01",
        msgspec.msgpack.encode({**msgspec.to_builtins(FACTS), "attempts": "3"}),
    ],
    ids=["none", "no map", "no facts", "a fact of another type"],
)
def test_headers_without_failure_details_are_unchanged(meta: bytes) -> None:
    """Users can publish directly to a dead-letter topic."""
    assert split_failure_info(meta) == (None, meta)


def test_the_dead_letter_topic_of_a_dead_letter_topic_is_itself() -> None:
    assert dead_letter_topic("orders") == dead_letter_topic("orders.dlq") == "orders.dlq"
