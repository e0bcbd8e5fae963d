"""A Kafka client for virtual time, in which librdkafka cannot run."""

import struct
from datetime import timedelta
from zlib import crc32

import trio

from tests.support.kafka import RawKafka, produce_fields, record_batch, records_in


class Refused(Exception):
    """A broker has answered with an error code."""


BROKEN = (Refused, OSError, EOFError, trio.BrokenResourceError, trio.TooSlowError)
_REFRESH_S = 300
_REQUEST_S = 5


class KafkaClient:
    """Like librdkafka, it places a key by its CRC-32, and keeps its metadata for 5 minutes at most."""

    def __init__(self, world):
        #: The address of each partition's leader, or None.
        self.leaders = []
        self._stage = world.stage
        self._topic = world.program.topic
        self._turn = 0
        self._refreshed_s = 0

    async def refresh(self):
        self._turn += 1
        self._refreshed_s = trio.current_time()
        machine = self._stage.machines[self._turn % len(self._stage.machines)]
        answer = await self._request(machine.kafka, "metadata", 9, topics=[{"name": self._topic}])
        if answer.topics[0].error_code:
            raise Refused(answer.topics[0].error_code)
        brokers = {one.node_id: (one.host, one.port) for one in answer.brokers}
        partitions = sorted(answer.topics[0].partitions, key=lambda one: one.partition_index)
        self.leaders = [brokers.get(one.leader_id) for one in partitions]

    async def produce(self, records):
        """Send records, as `tests.support.kafka.record` makes them."""
        try:
            if not self.leaders or trio.current_time() > self._refreshed_s + _REFRESH_S:
                await self.refresh()
            leaders = self.leaders  # Another call may give them up meanwhile.
            batches = {}
            for record in records:
                batches.setdefault(crc32(record[1]) % len(leaders), []).append(record)
            for partition, batch in batches.items():
                fields = produce_fields(record_batch(*batch), partition)
                answer = await self._request(leaders[partition], "produce", 9, **fields)
                if code := answer.responses[0].partition_responses[0].error_code:
                    raise Refused(code)
        except BROKEN:
            self.leaders = []
            raise

    async def fetch(self, partition, offset):
        """Return the next records, and the offset at which to go on."""
        wanted = {"partition": partition, "fetch_offset": offset, "partition_max_bytes": 2**20}
        fields = {"topics": [{"topic": self._topic, "partitions": [wanted]}]}
        leader = self.leaders[partition]
        answer = await self._request(leader, "fetch", 12, max_wait=timedelta(), **fields)
        result = answer.responses[0].partitions[0]
        if result.error_code or not result.records:
            return [], offset
        if records := records_in(result.records):
            return records, records[-1].offset + 1
        # A batch without records moves a consumer past hidden events.
        base, last_delta = struct.unpack_from(">q15xi", result.records)
        return [], base + last_delta + 1

    async def _request(self, address, api, version, **fields):
        if address is None:
            raise Refused("no leader")
        with trio.fail_after(_REQUEST_S):
            async with await self._stage.dial(*address) as stream:
                return await RawKafka(stream).request(api, version, **fields)
