"""The body of every kind of log record. The first byte of an input chooses the kind."""

import json
from functools import cache

from msgspec import msgpack
from msgspec.structs import replace

from chronosdb.node.partition.stored.describe import describe
from chronosdb.node.partition.stored.records import Kind
from tests.fuzz.target import Feature, Target
from tests.node.partition.example_log import example_log


@cache
def _examples():
    found = list({record.kind: record for record in example_log().scan()}.values())
    found.append(replace(found[0], kind=Kind.RESULT, body=memoryview(msgpack.encode((b"id", 1)))))
    assert {record.kind for record in found} == set(Kind)
    return found


def _record(data: bytes) -> Feature:
    """Check that a body is described or called unreadable."""
    if not data or data[0] >= len(_examples()):
        return "no such kind"
    described = describe(replace(_examples()[data[0]], body=memoryview(data[1:])))
    return described["kind"], len(json.dumps(described)).bit_length()


def _seeds() -> list[bytes]:
    return [bytes([number]) + bytes(record.body) for number, record in enumerate(_examples())]


TARGETS = (Target("records", _record, _seeds, memory_factor=1024),)
