"""Checks docs/protocol.md against the code."""

import re
from typing import get_args

import pytest

from chronosdb.wire import Role, Row, Session, encode_batch, limits, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.batch import NOW, RELATIVE
from chronosdb.wire.frames import frame
from tests.tidy.repository import read
from tests.wire.protocol_rows import KINDS as ERRORS
from tests.wire.protocol_rows import USUAL, row_of, struct_of, structs_in

TEXT = read("docs/protocol.md")
BY_CLIENT = {*get_args(m.ClientMessage)}
BY_NODE = {*get_args(m.ServerMessage)}
KINDS = sorted(BY_CLIENT | BY_NODE, key=lambda kind: kind.__struct_config__.tag)


def hex_blocks() -> list[bytes]:
    """Return the bytes of the worked examples, without their annotations."""
    blocks = re.findall(r"```hex\n(.*?)```", TEXT, re.DOTALL)
    pairs = re.compile(r"^(?:[0-9a-f]{2}(?: {1,2}|$))+", re.MULTILINE)
    first = bytes.fromhex("".join(pairs.findall(blocks[0]))).hex(" ")
    return [
        bytes.fromhex("".join(pairs.findall(block.replace("<batch>", first)))) for block in blocks
    ]


def table_under(heading: str) -> list[list[str]]:
    """Return the cells of the first table after `heading`."""
    _, _, rest = TEXT.partition(f"# {heading}\n")
    rows = re.search(r"(?:^\|.*\n)+", rest, re.MULTILINE)
    assert rows is not None
    return [[cell.strip(" `") for cell in row.split("|")[1:-1]] for row in rows[0].splitlines()[2:]]


def heading_of(kind: type[m.Message]) -> str:
    """Return the heading of the table that has a message."""
    if kind.__struct_fields__[0] != "request" or kind in BY_CLIENT & BY_NODE:
        return "Other messages"
    return "Requests" if kind in BY_CLIENT else "Responses"


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_every_message_is_documented(kind: type[m.Message]) -> None:
    if heading_of(kind) == "Other messages":
        sender = {(True, False): "client", (False, True): "node", (True, True): "both"}
        row = f"{row_of(kind, shows_request=True)} {sender[kind in BY_CLIENT, kind in BY_NODE]} |"
    else:
        row = row_of(kind, shows_request=False)
    assert f"\n{row} " in TEXT


@pytest.mark.parametrize("heading", ["Requests", "Responses", "Other messages"])
def test_each_table_has_exactly_its_messages(heading: str) -> None:
    expected = [kind.__name__ for kind in KINDS if heading_of(kind) == heading]
    assert [row[1] for row in table_under(heading)] == expected


def test_the_common_fields_have_their_types() -> None:
    rows = table_under("Messages")
    assert {name: row[1] for row in rows for name in re.findall(r"\w+", row[0])} == USUAL


def test_every_structure_is_described() -> None:
    for struct in structs_in({*KINDS}):
        assert f"\n{struct_of(struct)}\n" in TEXT


EXAMPLE = encode_batch(
    [
        Row(b"pay-42", 1_700_000_000_000, b"u7", b"\x81\xa1k\xa1v", b"hi"),
        Row(b"b", NOW, b"", b"", b"now", RELATIVE),
    ]
)

EXPIRING = encode_batch([Row(b"b", NOW, b"", b"", b"now", RELATIVE, 1_700_000_060_000)])


def test_worked_example_matches_the_encoder() -> None:
    publish = m.encode(m.Publish(7, "orders", 0, memoryview(EXAMPLE), partitions=1))
    published = m.encode(m.Published(7, 40))
    assert hex_blocks() == [EXAMPLE, EXPIRING, frame(publish), frame(published)]


def test_documented_limits_match_the_code() -> None:
    expected = {
        name: str(value) for name, value in vars(limits).items() if name[:4] in {"MAX_", "MIN_"}
    }
    assert {name: value.split()[0] for name, value in table_under("Limits")} == expected


def test_large_tags_are_documented() -> None:
    assert f"(all but tags {', '.join(map(str, sorted(m.LARGE_TAGS)))})" in TEXT


def test_documented_error_codes_match_the_code() -> None:
    expected = {kind.code: "yes" if kind.retryable else "no" for kind in ERRORS}
    assert {row[0]: row[1] for row in table_under("Errors and retries")} == expected


def test_the_golden_vectors_of_routing_hold() -> None:
    for key, message_id, partitions, expected in table_under("Routing"):
        found = partition_for(key.encode() or None, message_id.encode(), int(partitions))
        assert found == int(expected)


def test_node_decodes_the_documented_bytes() -> None:
    node = Session(Role.SERVER)
    node.receive_data(bytes.fromhex("00000006 93 01 02 a2 6d65"))
    assert node.next_message() == m.Hello(limits.PROTOCOL_VERSION, "me")
    node.send(m.Welcome(limits.PROTOCOL_VERSION, "c", "n", 0, limits.MAX_FRAME_BYTES))
    node.receive_data(hex_blocks()[2])
    assert node.next_message() == m.Publish(7, "orders", 0, memoryview(EXAMPLE), partitions=1)
