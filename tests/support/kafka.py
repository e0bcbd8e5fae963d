"""In-process nodes with a Kafka listener, and a client that sends single Kafka requests."""

import struct
from contextlib import asynccontextmanager
from datetime import timedelta

import trio
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords
from kio.index import load_response_schema
from kio.serial import entity_reader

from chronosdb.node.configuration.config import Address
from chronosdb.node.frontends.kafka.schema import API_KEYS, schemas_of
from chronosdb.node.groups.kafka.transfers import TRANSFER_S
from tests.support.in_cluster import Node, unstarted_cluster
from tests.support.in_process import broker

PORT = 9092
LISTEN = Address("127.0.0.1", PORT)


def request_frame(api, version, correlation_id=1, /, **fields):
    """Encode a request, without its length prefix."""
    schema, _ = schemas_of(API_KEYS[api], version)
    header = struct.pack(">hhih3s", API_KEYS[api], version, correlation_id, 3, b"raw")
    return header + b"\0" * schema.flexible + schema.write(fields)


def record(value=b"v", *, key=None, timestamp=1234, headers=(), **chronos):
    """Describe a record. A keyword such as `delay_ms=5` adds the header `chronos-delay-ms`."""
    own = [(f"chronos-{name.replace('_', '-')}", str(v).encode()) for name, v in chronos.items()]
    return timestamp, key, value, [*headers, *own]


def record_batch(*records, codec=0, sequence=None, epoch=0, producer_id=7, transactional=False):
    """Encode records with aiokafka's codec. A `sequence` makes the producer idempotent."""
    producer = (-1, -1, -1) if sequence is None else (producer_id, epoch, sequence)
    builder = DefaultRecordBatchBuilder(2, codec, transactional, *producer, 2**30)
    for offset, one in enumerate(records):
        builder.append(offset, *one)
    return bytes(builder.build())


def records_in(data):
    """Decode record batches with aiokafka's codec."""
    batches = MemoryRecords(bytes(data))
    found = []
    while batches.has_next():
        batch = batches.next_batch()
        assert batch.validate_crc()
        found += batch
    return found


def produce_fields(batch, partition=0, acks=-1):
    topic = {"name": "t", "partition_data": [{"index": partition, "records": batch}]}
    return {"acks": acks, "timeout": timedelta(seconds=10), "topic_data": [topic]}


class RawKafka:
    """One Kafka connection. Responses are decoded by kio, independently of the node's codec."""

    def __init__(self, stream):
        self.stream = stream
        self._sent = 0

    @classmethod
    async def connect(cls, node):
        """Connect to a standalone node or to a node of a cluster."""
        if isinstance(node, Node):
            return cls(await node.hosts.at("client").open_stream(node.name, PORT))
        return cls(await node.network.connect(PORT))

    async def request(self, api, version, /, **fields):
        return await self.receive(*await self.send(api, version, **fields))

    async def send(self, api, version, /, **fields):
        """Send a request, and return the arguments for `receive`."""
        self._sent += 1
        await self.send_frame(request_frame(api, version, self._sent, **fields))
        return api, version, self._sent

    async def receive(self, api, version, correlation_id):
        frame = await self.receive_frame()
        schema = load_response_schema(API_KEYS[api], version)
        header, start = entity_reader(schema.__header_schema__)(frame, 0)
        response, size = entity_reader(schema)(frame, start)
        assert header.correlation_id == correlation_id
        assert start + size == len(frame)
        return response

    async def produce(self, *records, partition=0, batch=None, **options):
        """Produce one batch to topic "t", and return the partition's result."""
        fields = produce_fields(batch or record_batch(*records, **options), partition)
        return (await self.request("produce", 9, **fields)).responses[0].partition_responses[0]

    async def fetch(self, offset=0, *, wait_s=0, min_bytes=1, **fields):
        """Fetch from one partition of topic "t", and return its result."""
        wanted = {"fetch_offset": offset, "partition_max_bytes": 2**20} | fields
        topics = [{"topic": "t", "partitions": [wanted]}]
        wait = timedelta(seconds=wait_s)
        reply = await self.request("fetch", 12, topics=topics, max_wait=wait, min_bytes=min_bytes)
        return reply.responses[0].partitions[0]

    async def values(self, offset=0, **options):
        """Fetch, and return the values by offset."""
        result = await self.fetch(offset, **options)
        assert not result.error_code
        return {one.offset: one.value for one in records_in(result.records)}

    async def login(self, user, token):
        await self.request("sasl_handshake", 1, mechanism="PLAIN")
        return await self.request("sasl_authenticate", 2, auth_bytes=f"\0{user}\0{token}".encode())

    async def send_frame(self, frame):
        await self.stream.send_all(len(frame).to_bytes(4) + frame)

    async def receive_frame(self):
        """Return the next frame, or raise EOFError if the node has closed the connection."""
        return await self._read(int.from_bytes(await self._read(4)))

    async def _read(self, size):
        data = b""
        while len(data) < size:
            if not (more := await self.stream.receive_some(size - len(data))):
                raise EOFError
            data += more
        return data


@asynccontextmanager
async def kafka_broker(clock, *, partitions=1, **settings):
    """Run a node with a topic "t"; yield it, a native client and a `RawKafka`."""
    async with broker(clock, kafka_listen=LISTEN, **settings) as node, node.library() as db:
        await db.create_topic("t", partitions)
        yield node, db, await RawKafka.connect(node)


@asynccontextmanager
async def kafka_cluster(_clock, **settings):
    """Run three nodes with a topic "t" of three partitions."""
    async with unstarted_cluster(**settings) as nodes:
        for name, node in nodes.nodes.items():
            node.settings["kafka_listen"] = Address(name, PORT)
        await nodes.start()
        await trio.sleep(2 + TRANSFER_S)  # Until no node expects groups to return to it.
        await nodes.topic()
        yield nodes
