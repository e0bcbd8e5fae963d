"""Consumers that use the other entrances: HTTP pulls, a webhook and Kafka fetches.

They share a topic of their own. After healing, each must have got every acknowledged event. A node
that is cut off from its peers must never tell them that there is nothing to do (I31).
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any, Final, final

import trio

from chronosdb.client import Client
from chronosdb.node.api.kafka.routes import node_number
from chronosdb.wire.errors import ChronosError
from tests.simulation.clients import Actor
from tests.simulation.computer import Computer
from tests.simulation.world import KAFKA_PORT, World
from tests.support.http_api import Api
from tests.support.kafka import RawKafka, records_in
from tests.support.webhooks import ADDRESS, Receiver

TOPIC: Final = "entrances"
_PARTITIONS: Final = 3
_HOOK_PORT: Final = 81
#: A client gives a silent node this long.
_REQUEST_S: Final = 4.0
#: The time to finish in, besides the run's own bound. A webhook backs off after failed calls.
_FINISH_S: Final = 60.0
_BROKEN: Final = (OSError, EOFError, trio.BrokenResourceError)


class _NodeFailed(Exception):
    """A node has responded with an error, so the client tries the next."""


@final
class _Publisher(Actor):
    has_to_finish = True

    def __init__(self, world: World) -> None:
        super().__init__(world, "entrances-publisher")
        self.attempted: set[bytes] = set()
        self.acknowledged: set[bytes] = set()
        self._numbers = count()

    async def work(self) -> None:
        async with self.world.connected(self.name, 3) as db:
            while await self.pause(0.3):
                payload = b"%d" % next(self._numbers)
                self.attempted.add(payload)
                with suppress(ChronosError):
                    await db.client.publish(TOPIC, payload, message_id=payload.decode())
                    self.acknowledged.add(payload)


class _Consumer(Actor):
    """A client that stays with one node until that fails it."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.received: set[bytes] = set()

    async def work(self) -> None:
        for turn in count(self.random.randrange(3)):
            computer = self.world.computers[turn % len(self.world.computers)]
            with suppress(_NodeFailed, trio.TooSlowError, *_BROKEN):
                while True:
                    await self.poll(computer)
            await trio.sleep(0.2)

    async def poll(self, computer: Computer) -> None:
        """Get some events through a node."""
        raise NotImplementedError

    @contextmanager
    def expecting_an_error_if_cut_off(self, computer: Computer) -> Iterator[None]:
        """Report a violation if the block succeeds, although the node is isolated all the while."""
        life = computer.lives
        was_cut_off = self._is_cut_off(computer)
        yield
        if was_cut_off and self._is_cut_off(computer) and computer.lives == life:
            self.world.violation(f"I31: {computer.name} is cut off, and gave {self.name} no error")

    def _is_cut_off(self, computer: Computer) -> bool:
        mode = computer.node.mode if computer.serves and computer.node else None
        others = [one.name for one in self.world.computers if one is not computer]
        is_isolated = all(self.world.network.link(one, computer.name).blocked for one in others)
        is_cut_off = is_isolated and mode is not None and mode.is_cut_off()
        if is_cut_off:
            self.world.trace.fault("I31 checked")
        return is_cut_off


@final
class _Puller(_Consumer):
    async def poll(self, computer: Computer) -> None:
        with self.expecting_an_error_if_cut_off(computer):
            answer = await self._post(computer, "pull", {"limit": 20, "wait": "1s"})
        if events := answer["events"]:
            self.received.update(event["payload"].encode() for event in events)
            await self._post(computer, "ack", {"receipts": [event["receipt"] for event in events]})
        if answer.get("unreachable"):
            raise _NodeFailed

    async def _post(self, computer: Computer, verb: str, fields: dict[str, Any]) -> Any:
        """Call the node's HTTP application. Its server takes only real sockets."""
        network = self.world.network
        path = f"/topics/{TOPIC}/groups/pulled/{verb}"
        with trio.fail_after(_REQUEST_S):
            if network.link(self.name, computer.name).blocked:
                await trio.sleep_forever()
            send = partial(Api(computer).send, "POST", path, json=fields)
            response = await computer.run_inside(send)
            if network.link(computer.name, self.name).blocked:
                await trio.sleep_forever()
        if not response.is_success:
            raise _NodeFailed
        return response.json() if response.content else None


@final
class _Fetcher(_Consumer):
    """A Kafka consumer without a group. It asks one node for the leaders, and fetches from those."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self._offsets = [0] * _PARTITIONS

    async def poll(self, computer: Computer) -> None:
        with self.expecting_an_error_if_cut_off(computer):
            answer = await self._request(computer, "metadata", 9, topics=[{"name": TOPIC}])
        by_number = {node_number(one.name): one for one in self.world.computers}
        for partition in answer.topics[0].partitions:
            if leader := by_number.get(partition.leader_id):
                with suppress(trio.TooSlowError, *_BROKEN):
                    await self._fetch(leader, partition.partition_index)
        await trio.sleep(0.5)

    async def _fetch(self, leader: Computer, index: int) -> None:
        wanted = {
            "partition": index,
            "fetch_offset": self._offsets[index],
            "partition_max_bytes": 2**20,
        }
        topics = [{"topic": TOPIC, "partitions": [wanted]}]
        answer = await self._request(leader, "fetch", 12, topics=topics, max_wait=timedelta())
        result = answer.responses[0].partitions[0]
        for record in () if result.error_code else records_in(result.records):
            if record.offset != self._offsets[index]:
                self.world.violation(f"I6: Kafka got {record.offset}, not {self._offsets[index]}")
            self._offsets[index] = record.offset + 1
            self.received.add(record.value)

    async def _request(self, computer: Computer, api: str, version: int, **fields: Any) -> Any:
        with trio.fail_after(_REQUEST_S):
            dialling = self.world.network.dial(self.name, computer.name, KAFKA_PORT)
            async with await dialling as stream:
                return await RawKafka(stream).request(api, version, **fields)


@final
class EntrancesWorkload:
    """The workload in one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._publisher = _Publisher(world)
        self._consumers = [_Puller(world, "puller"), _Fetcher(world, "fetcher")]
        self._receiver = Receiver()
        self.actors = [self._publisher, *self._consumers]

    async def create(self, db: Client) -> None:
        own = self._world.swarm.topic
        safety = {name: own[name] for name in ("replication", "min_insync") if name in own}
        await db.create_topic(TOPIC, _PARTITIONS, max_attempts=1000, **safety)
        await db.create_group(TOPIC, "pulled", mode="shared")
        await db.webhooks.create(TOPIC, "posted", f"http://app.example:{_HOOK_PORT}/", timeout=3)

    async def serve_endpoint(self) -> None:
        """Answer the webhook's calls until cancelled."""
        listener = self._world.network.listen(ADDRESS, _HOOK_PORT)
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(self._receiver.serve, await listener.accept())

    async def finish(self, bound_s: float) -> None:
        """Wait until each consumer has every acknowledged event, and check that it has no others."""
        acknowledged = self._publisher.acknowledged
        with trio.move_on_after(bound_s + _FINISH_S):
            while any(acknowledged - got for got in self._received().values()):  # noqa: ASYNC110
                await trio.sleep(0.5)
        for name, got in self._received().items():
            if missing := acknowledged - got:
                self._world.violation(f"I31: {name} never got the events {sorted(missing)}")
            if unknown := got - self._publisher.attempted:
                self._world.violation(f"I2: {name} got the unknown events {sorted(unknown)}")

    def _received(self) -> dict[str, set[bytes]]:
        posted = {call.body for call in self._receiver.calls}
        return {one.name: one.received for one in self._consumers} | {"the webhook": posted}
