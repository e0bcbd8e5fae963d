"""Kafka requests and record batches."""

import struct
from random import Random

from chronosdb.node.api.kafka.fired_log import FiredEvents
from chronosdb.node.frontends.kafka.errors import KafkaError
from chronosdb.node.frontends.kafka.primitives import Reader
from chronosdb.node.frontends.kafka.record_decoder import RecordDecoder, open_batch
from chronosdb.node.frontends.kafka.record_encoder import RecordEncoder
from chronosdb.node.frontends.kafka.schema import API_KEYS, schemas_of
from chronosdb.wal.crc import crc32c
from chronosdb.wire import EventBatch, Row, encode_batch
from chronosdb.wire.errors import ProtocolError
from tests.fuzz.target import Feature, Target, error_feature
from tests.support.kafka import produce_fields, record, record_batch, records_in

RECORDS = [
    record(b"v" * 200, key=b"k", schedule_ts=1_900_000_000_000),
    record(None, key=b"", timestamp=5, event_id="a"),
    record(headers=[("a", b"\xff"), ("a", None), ("kafka.headers", b"")], delay_ms=5),
    record(schedule_ts="2030-01-01T00:00:00Z", timestamp=1_800_000_000_000),
]
TOPICS = {"topics": [{"name": "t", "topic": "t", "partitions": [{}]}]}
#: An input's first byte selects one of these.
REQUESTS = [
    (schemas_of(API_KEYS[api], version)[0], fields)
    for api, versions, fields in [
        ("produce", (3, 9), produce_fields(b"records")),
        ("fetch", (4, 17), TOPICS),
        ("metadata", (1, 12), TOPICS),
        ("offset_commit", (2,), TOPICS),
        ("join_group", (9,), {"protocols": [{"name": "range", "metadata": b"m"}]}),
    ]
    for version in versions
]


def run_request(data: bytes) -> Feature:
    reader = Reader(data)
    try:
        REQUESTS[reader.take(1)[0] % len(REQUESTS)][0].read(reader)
    except ProtocolError as error:
        return error_feature(error)
    return data[0] % len(REQUESTS)


def decode(data: bytes) -> EventBatch:
    header, records = open_batch(data, 16_384)
    decoder = RecordDecoder(header, 1_900_000_000_000, b"id")
    list(decoder.steps(records))
    return EventBatch(decoder.events())


def encode(batch: EventBatch) -> bytes:
    """Encode events for a consumer, and check that a real client's codec can read them."""
    encoder = RecordEncoder(
        FiredEvents(0, list(batch.due), [(0, batch, range(batch.count))]), 2**30
    )
    list(encoder.steps())
    values = [one.value or b"" for one in records_in(encoder.batch())]
    assert values == [batch.payload(i) for i in range(batch.count)]
    return encoder.batch()


def run_records(data: bytes) -> Feature:
    try:
        batch = decode(data)
    except KafkaError as error:
        return error_feature(error)
    batch.check_limits()
    # Delivered headers have no second effect, so only the first round trip may change an event.
    forwarded = decode(encode(batch))
    assert forwarded.count == batch.count
    assert all(forwarded.payload(i) == batch.payload(i) for i in range(batch.count))
    assert decode(encode(forwarded)).blob == forwarded.blob
    return min(batch.count, 5)


def run_meta(data: bytes) -> Feature:
    """Any meta that a native client publishes must be readable by Kafka consumers."""
    row = Row(b"id", 1, b"", data, b"")
    [found] = records_in(encode(EventBatch(encode_batch([row]))))
    last = records_in(encode(EventBatch(encode_batch([row] * 32))))[-1]  # Takes the shortcut.
    assert last.timestamp == found.timestamp
    assert last.headers == found.headers
    return min(len(found.headers), 5), found.timestamp == 1


def with_checksum(data: bytes, _random: Random) -> bytes:
    rest = data[21:]
    return struct.pack(">qiibI", 0, 9 + len(rest), 0, 2, crc32c(rest)) + rest


TARGETS = (
    Target(
        "kafka_requests",
        run_request,
        lambda: [bytes([i]) + schema.write(fields) for i, (schema, fields) in enumerate(REQUESTS)],
        words=(b"\xff\xff\xff\xff\x0f", b"\x7f\xff\xff\xff"),
    ),
    Target(
        "kafka_records",
        run_records,
        lambda: [
            *map(record_batch, RECORDS),
            record_batch(RECORDS[0], RECORDS[0]),
            *(record_batch(*RECORDS, codec=codec) for codec in range(5)),
        ],
        with_checksum,
    ),
    Target("kafka_meta", run_meta, lambda: [decode(record_batch(one)).meta(0) for one in RECORDS]),
)
