"""In-process nodes with a Kafka listener, and a client that sends single Kafka requests."""

import struct
from contextlib import asynccontextmanager

import trio
from kio.index import load_response_schema
from kio.serial import entity_reader

from chronosdb.node.configuration.config import Address
from chronosdb.node.frontends.kafka.schema import API_KEYS, schemas_of
from tests.support.in_cluster import Cluster, Interface, Node
from tests.support.in_process import broker
from tests.support.seeded_trio import schedule_by

PORT = 9092
LISTEN = Address("127.0.0.1", PORT)


def request_frame(api, version, correlation_id=1, /, **fields):
    """Encode a request, without its length prefix."""
    schema, _ = schemas_of(API_KEYS[api], version)
    header = struct.pack(">hhih3s", API_KEYS[api], version, correlation_id, 3, b"raw")
    return header + b"\0" * schema.flexible + schema.write(fields)


class RawKafka:
    """One Kafka connection. Responses are decoded by kio, independently of the node's codec."""

    def __init__(self, stream):
        self.stream = stream
        self._sent = 0

    @classmethod
    async def connect(cls, node):
        """Connect to a standalone node or to a node of a cluster."""
        if isinstance(node, Node):
            return cls(await Interface(node.hosts, "client").open_stream(node.name, PORT))
        return cls(await node.network.connect(PORT))

    async def request(self, api, version, /, **fields):
        return await self.receive(*await self.send(api, version, **fields))

    async def send(self, api, version, /, **fields):
        """Send a request, and return the arguments for `receive`."""
        self._sent += 1
        await self.send_frame(request_frame(api, version, self._sent, **fields))
        return api, version, self._sent

    async def receive(self, api, version, correlation_id):
        frame, schema = await self.receive_frame(), load_response_schema(API_KEYS[api], version)
        header, start = entity_reader(schema.__header_schema__)(frame, 0)
        response, size = entity_reader(schema)(frame, start)
        assert (header.correlation_id, start + size) == (correlation_id, len(frame))
        return response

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
    schedule_by(0)
    async with trio.open_nursery() as nursery:
        nodes = Cluster(nursery, ("n1", "n2", "n3"), 0, settings)
        for name, node in nodes.nodes.items():
            node.settings["kafka_listen"] = Address(name, PORT)
        await nodes.start()
        await trio.sleep(2)
        await nodes.topic()
        yield nodes
        await nodes.stop()
