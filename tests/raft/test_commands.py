"""Command encoding: round trips and strict decoding."""

from contextlib import suppress
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chronosdb.raft import CreateTopic, PartitionChange, PutGroup, Request, limits
from chronosdb.raft.errors import UnsupportedCommandError
from chronosdb.raft.machine.encoding import SCHEMA, decode, encode
from tests.raft.strategies import requests

GOOD = [SCHEMA, "c", 1, 5, "create_topic", ["orders", 4, {"max_attempts": 3}]]


@pytest.mark.long
@given(requests())
@settings(max_examples=100, deadline=None)
def test_a_request_decodes_to_itself(request):
    assert decode(encode(request)) == request


@pytest.mark.long
@given(st.binary(max_size=200))
@settings(max_examples=200, deadline=None)
def test_any_bytes_decode_or_are_unsupported(blob):
    with suppress(UnsupportedCommandError):
        decode(blob)


@pytest.mark.parametrize(
    ("place", "value"),
    [
        (0, SCHEMA + 1),
        (0, "1"),
        (1, ""),
        (1, "x" * 129),
        (1, b"c"),
        (2, 0),
        (2, -1),
        (2, True),
        (2, 1 << 53),
        (3, -1),
        (3, 1.5),
        (4, "drop_everything"),
        (4, None),
        (5, {}),
        (5, []),
        (5, ["orders", 4]),
        (5, ["orders", 4, {}, True]),
        (5, ["orders", 4, {}, 1, 1]),
        (5, ["orders", True, {}]),
        (5, ["orders", 4.0, {}]),
        (5, [b"orders", 4, {}]),
        (5, ["orders", 4, []]),
        (5, ["orders", 4, {"a": "b"}]),
        (5, ["orders", 4, {"a": True}]),
        (5, ["orders", 4, {b"a": 1}]),
    ],
)
def test_one_invalid_field_is_unsupported(place, value):
    decode(msgpack.packb(GOOD))
    bad = [*GOOD[:place], value, *GOOD[place + 1 :]]
    with pytest.raises(UnsupportedCommandError):
        decode(msgpack.packb(bad))


def test_an_old_partition_change_without_anew_is_decoded():
    change = ["t", 0, 7, "n1", ["n1"], ["n1"], False]
    (read,) = _decoded("alter_partitions", [[change]]).changes
    assert read == PartitionChange("t", 0, 7, "n1", ("n1",), ("n1",))
    (read,) = _decoded("alter_partitions", [[[*change, True]]]).changes
    assert read.anew
    for bad in ([*change, 1], [*change, None], [*change, True, True], change[:-1]):
        with pytest.raises(UnsupportedCommandError):
            _decoded("alter_partitions", [[bad]])


@pytest.mark.parametrize(
    ("op", "args"),
    [
        ("plan_moves", [[["t", True, ["n1"]]]]),
        ("plan_moves", [[["t", 0, [1]]]]),
        ("plan_moves", [["t"]]),
        ("put_assignment", ["t", "g", 0, ["m"], [True]]),
        ("put_assignment", ["t", "g", 0, [b"m"], [0]]),
        ("begin_life", ["n1", "h:1", "1"]),
        ("set_replication", ["t", 1.0]),
    ],
)
def test_list_items_are_type_checked(op, args):
    with pytest.raises(UnsupportedCommandError):
        _decoded(op, args)


def _decoded(op: str, args: list[object]) -> Any:
    return decode(msgpack.packb([SCHEMA, "c", 1, 5, op, args])).command


@pytest.mark.parametrize(
    "blob", [msgpack.packb(GOOD) + b"\x00", b"\x91" * 2_000, b"\xd7\xff" + b"\xff" * 8]
)
def test_trailing_bytes_deep_nesting_and_timestamps_are_unsupported(blob):
    with pytest.raises(UnsupportedCommandError):
        decode(blob)


def test_encoding_rejects_an_invalid_envelope():
    with pytest.raises(AssertionError):
        encode(Request("", 1, 0, CreateTopic("orders", 1)))
    with pytest.raises(AssertionError):
        encode(Request("c", 0, 0, PutGroup("orders", "g", "shared")))


def test_an_oversized_command_is_not_decoded():
    with pytest.raises(UnsupportedCommandError, match="the limit is"):
        decode(bytes(limits.COMMAND_BYTES_MAX + 1))
