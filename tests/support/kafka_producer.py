"""A transactional Kafka producer that sends one protocol step at a time."""

from collections import Counter
from datetime import timedelta

from tests.support.kafka import RawKafka, produce_fields, record, record_batch

TIMEOUT_S = 600


class Producer:
    """A producer to topic "t". Each method returns the error code of its request."""

    def __init__(self, raw, name="tx"):
        self.raw = raw
        self.name = name
        self.id = self.epoch = -1
        self.sequences = Counter()

    @classmethod
    async def start(cls, node, name="tx", timeout_s=TIMEOUT_S):
        producer = cls(await RawKafka.connect(node), name)
        assert not await producer.init(timeout_s)
        return producer

    @property
    def identity(self):
        return {"transactional_id": self.name, "producer_id": self.id, "producer_epoch": self.epoch}

    async def init(self, timeout_s=TIMEOUT_S):
        timeout = timedelta(seconds=timeout_s)
        fields = self.identity | {"transaction_timeout": timeout}
        reply = await self.raw.request("init_producer_id", 4, **fields)
        if not reply.error_code:
            self.id = reply.producer_id
            self.epoch = reply.producer_epoch
            self.sequences.clear()
        return reply.error_code

    async def begin(self, partition=0):
        fields = self.identity | {"topics": [{"name": "t", "partitions": [partition]}]}
        fields = {f"v3_and_below_{name}": value for name, value in fields.items()}
        reply = await self.raw.request("add_partitions_to_txn", 3, **fields)
        return reply.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code

    async def send(self, *records, partition=0, sequence=None, via=None):
        """Produce values or records, by default with the next sequence number."""
        records = [record(one) if isinstance(one, bytes) else one for one in records]
        first = self.sequences[partition] if sequence is None else sequence
        options = {"sequence": first, "epoch": self.epoch, "producer_id": self.id}
        fields = produce_fields(record_batch(*records, transactional=True, **options), partition)
        reply = await (via or self.raw).request("produce", 9, transactional_id=self.name, **fields)
        self.result = reply.responses[0].partition_responses[0]
        if not self.result.error_code:
            self.sequences[partition] = max(self.sequences[partition], first + len(records))
        return self.result.error_code

    async def send_offset(self, offset, member, partition=0):
        """Add an offset of group "g" in topic "t", through the member's connection."""
        added = await self.raw.request("add_offsets_to_txn", 3, group_id="g", **self.identity)
        row = {"partition_index": partition, "committed_offset": offset, "committed_metadata": "m"}
        fields = self.identity | member.identity | {"topics": [{"name": "t", "partitions": [row]}]}
        reply = await member.raw.request("txn_offset_commit", 3, **fields)
        return added.error_code or reply.topics[0].partitions[0].error_code

    async def end(self, commit=True):
        return (await self.raw.request("end_txn", 3, committed=commit, **self.identity)).error_code

    async def write(self, *records, **options):
        """Begin a transaction if none is open, and produce."""
        assert not await self.begin()
        assert not await self.send(*records, **options)


async def transaction_coordinator(nodes, name="tx"):
    """Return the node of a cluster that coordinates a transactional id, or None."""
    raw = await RawKafka.connect(nodes.any)
    found = await raw.request("find_coordinator", 3, key=name, key_type=1)
    return next((node for node in nodes.running if node.name == found.host), None)
