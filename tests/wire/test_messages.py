from typing import get_args

import msgspec
import pytest

from chronosdb.node.peers.fanout_messages import PeerRequest, PeerResponse
from chronosdb.wire import messages as m

KINDS = {*get_args(m.ClientMessage), *get_args(m.ServerMessage)}


def test_tags_are_unique_also_among_peer_messages() -> None:
    kinds = {*KINDS, *get_args(PeerRequest), *get_args(PeerResponse)}
    tags = [kind.__struct_config__.tag for kind in kinds]
    assert len(set(tags)) == len(tags)


def test_every_large_message_fits_an_array_with_a_header_of_one_byte() -> None:
    assert all(len(kind.__struct_fields__) + 1 <= 15 for kind in KINDS if kind.large)


def test_a_message_is_an_array_that_begins_with_its_tag() -> None:
    assert m.encode(m.Ping(7)) == bytes([0x92, 3, 7])


def test_unknown_trailing_fields_are_ignored() -> None:
    assert m.decode_from_client(msgspec.msgpack.encode([3, 7, "new", {"a": [1]}])) == m.Ping(7)


def test_optional_fields_at_the_end_may_be_missing() -> None:
    assert m.decode_from_client(msgspec.msgpack.encode([1, 1, "old"])) == m.Hello(1, "old", None)


def decodes(*fields: object) -> bool:
    try:
        m.decode_from_client(msgspec.msgpack.encode(fields))
    except msgspec.ValidationError:
        return False
    return True


@pytest.mark.parametrize("name", ["a", "A.b_c-9", "..a", "x" * 249])
def test_valid_names_decode(name: str) -> None:
    assert decodes(11, 1, name)


@pytest.mark.parametrize(
    "name", ["", ".", "..", "a b", "a/b", "é", "x" * 250, "a\n", "..\n", b"a", 1]
)
def test_invalid_names_are_rejected(name: object) -> None:
    assert not decodes(11, 1, name)


@pytest.mark.parametrize(
    "fields",
    [
        (3, -1),
        (3, 2**32),
        (3, True),
        (3, 1.5),
        (3,),
        (99, 1),
        (10, 1, "t", 0, {}),
        (10, 1, "t", 1025, {}),
        (10, 1, "t", 1, {"a": "b"}),
        (20, 1, "t", 1024, b""),
        (20, 1, "t", 0, "text"),
        (22, 1, "t", 0, b""),
        (22, 1, "t", 0, b"x" * 129),
        (30, 1, 1, "t", "g", "both", "earliest", 1),
        (30, 1, 1, "t", "g", "ordered\n", "earliest", 1),
        (30, 1, 1, "t", "g", "ordered", "first", 1),
        (30, 1, 1, "t", "g", "ordered", "latest\n", 1),
        (30, 1, 1, "t", "g", "ordered", "earliest", 1_000_001),
        (35, 1, 1, 0, 0, 0, None, ""),
        (35, 1, 1, 0, 0, 1, -1, ""),
        (35, 1, 1, 0, 0, 1, None, "x" * 1025),
        (36, 1, 1, 0, 0, 1, 12 * 3_600_000 + 1),
    ],
)
def test_values_out_of_range_are_refused_by_the_decoder(fields: tuple[object, ...]) -> None:
    assert not decodes(*fields)


@pytest.mark.parametrize("kind", get_args(m.ClientMessage), ids=lambda kind: kind.__name__)
def test_every_client_message_chooses_how_a_busy_node_treats_it(kind: type[m.Message]) -> None:
    chooser = next(one for one in kind.__mro__ if "when_busy" in vars(one))
    assert chooser is not m.Message or kind is m.Hello, "set when_busy in the message's class"
    assert kind.when_busy in {"waits", "passes", "follows"}
