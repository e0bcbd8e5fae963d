"""A Kafka group member that sends one protocol step at a time."""

import struct
from datetime import timedelta

import trio

from chronosdb.node.frontends.kafka.schema import ErrorCode
from tests.support.kafka import RawKafka

SESSION_S = 10
REBALANCE_S = 30


def subscription(topic):
    return struct.pack(f">hih{len(topic)}si", 0, 1, len(topic), topic.encode(), -1)


def assignment(*partitions):
    """Encode an assignment of partitions of topic "t"."""
    count = len(partitions)
    return struct.pack(f">hih1si{count}ii", 0, 1, 1, b"t", count, *partitions, -1)


def join_fields(topic="t", strategies=("range",)):
    return {
        "protocol_type": "consumer",
        "protocols": [{"name": name, "metadata": subscription(topic)} for name in strategies],
        "session_timeout": timedelta(seconds=SESSION_S),
        "rebalance_timeout": timedelta(seconds=REBALANCE_S),
    }


class Member:
    """A client of group "g" on its own connection. Until it joins, it acts as an outsider."""

    def __init__(self, raw, instance=None):
        self.raw = raw
        self.instance = instance
        self.id = ""
        self.generation = -1

    @classmethod
    async def connect(cls, node, instance=None):
        return cls(await RawKafka.connect(node), instance)

    @property
    def identity(self):
        return {
            "group_id": "g",
            "member_id": self.id,
            "group_instance_id": self.instance,
            "generation_id": self.generation,
            "generation_id_or_member_epoch": self.generation,
        }

    async def start_join(self, version=None, **fields):
        """Send JoinGroup, by default in a version that needs no second request for an id."""
        version = (5 if self.instance else 3) if version is None else version
        fields = self.identity | join_fields() | fields
        self._waiting = await self.raw.send("join_group", version, **fields)
        await trio.sleep(0.01)

    async def joined(self):
        response = await self.response()
        self.id = response.member_id
        self.generation = response.generation_id
        return response

    async def join(self, version=None, **fields):
        await self.start_join(version, **fields)
        return await self.joined()

    async def start_sync(self, *members):
        """Send SyncGroup, assigning partition n to the nth of `members`."""
        shares = [{"member_id": m.id, "assignment": assignment(n)} for n, m in enumerate(members)]
        self._waiting = await self.raw.send("sync_group", 5, **self.identity, assignments=shares)
        await trio.sleep(0.01)

    async def sync(self, *members):
        await self.start_sync(*members)
        return await self.response()

    async def response(self):
        return await self.raw.receive(*self._waiting)

    async def heartbeat(self):
        return (await self.raw.request("heartbeat", 4, **self.identity)).error_code

    async def heartbeats(self, seconds):
        """Send a heartbeat every second, and return the last result."""
        for _ in range(seconds):
            await self.heartbeat()
            await trio.sleep(1)
        return await self.heartbeat()

    async def leave(self):
        response = await self.raw.request("leave_group", 5, group_id="g", members=[self.identity])
        return response.error_code or response.members[0].error_code

    async def commit(self, offset, partition=0, metadata=None, topic="t"):
        row = {"partition_index": partition, "committed_offset": offset}
        topics = [{"name": topic, "partitions": [row | {"committed_metadata": metadata}]}]
        response = await self.raw.request("offset_commit", 8, **self.identity, topics=topics)
        return response.topics[0].partitions[0].error_code

    async def committed(self, partition=0):
        """Return a partition's offset and metadata, or the error code."""
        topics = [{"name": "t", "partition_indexes": [partition]}]
        response = await self.raw.request("offset_fetch", 7, group_id="g", topics=topics)
        [row] = response.topics[0].partitions
        return response.error_code or (row.committed_offset, row.metadata)


async def stable_pair(node, instances=(None, None)):
    """Return the leader and the follower of a stable group; they own partitions 0 and 1."""
    leader, follower = [await Member.connect(node, instance) for instance in instances]
    await leader.join()
    await follower.start_join()
    await leader.join()
    await follower.joined()
    await follower.start_sync()
    assert (await leader.sync(leader, follower)).error_code is ErrorCode.none
    assert (await follower.response()).assignment == assignment(1)
    return leader, follower


async def coordinator(nodes, asked=None):
    """Return the node of a cluster that coordinates group "g"."""
    raw = await RawKafka.connect(asked or nodes.any)
    return nodes[(await raw.request("find_coordinator", 3, key="g")).host]
