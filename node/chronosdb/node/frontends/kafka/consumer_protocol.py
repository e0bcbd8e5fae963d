"""Decoding of the subscriptions and assignments that Kafka consumers exchange as opaque bytes.

Only the first field of each is read, which is the same in all versions.
"""

from chronosdb.node.frontends.kafka.names import is_name
from chronosdb.node.frontends.kafka.primitives import INT16, INT32, Reader
from chronosdb.wire.errors import ProtocolError


def subscribed_topics(data: bytes) -> set[str]:
    """Return the valid topic names in a subscription, or none if it has another format."""
    reader = Reader(data)
    try:
        reader.unpack(INT16)
        return set(filter(is_name, [_text(reader) for _ in _items(reader)]))
    except ProtocolError:
        return set()


def assigned_partitions(data: bytes) -> dict[str, list[int]]:
    """Return an assignment's partitions by topic, or none if it has another format."""
    reader = Reader(data)
    try:
        reader.unpack(INT16)
        return {
            _text(reader): [reader.unpack(INT32) for _ in _items(reader)] for _ in _items(reader)
        }
    except ProtocolError:
        return {}


def _items(reader: Reader) -> range:
    return reader.items(max(0, reader.unpack(INT32)))


def _text(reader: Reader) -> str:
    return reader.take(max(0, reader.unpack(INT16))).decode(errors="replace")
