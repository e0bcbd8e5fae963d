"""The real nodes that a program runs on, in virtual time, and the faults between its steps."""

import itertools
from contextlib import asynccontextmanager, suppress
from unittest.mock import patch

import httpx
import trio

from chronosdb.client import ChronosError
from chronosdb.node.configuration.config import Address
from chronosdb.sched import key_lines
from chronosdb.testing.memory_disk import MemoryDisk
from tests.node.backup.support import Vault
from tests.process.http_protocol.conversation import Conversation
from tests.support.http_api import Api
from tests.support.http_transport import connected
from tests.support.in_cluster import Cluster
from tests.support.in_process import START_MS, Broker
from tests.support.kafka import LISTEN, PORT, RawKafka
from tests.support.searching import searchable
from tests.support.seeded_trio import schedule_by
from tests.support.webhooks import ALLOW, Internet

TOPIC = "t"
HOUR_MS = 3_600_000
#: The default `lease_grace`.
GRACE_S = 5
#: The default `reconnect_grace`.
RECONNECT_S = 10
#: The default `disk_reserve`.
RESERVE_BYTES = 32 << 20
#: Small limits, so that short programs write checkpoints and read events back from the disk.
SMALL = {"checkpoint_bytes": 4096, "record_cache_bytes": 4096, "segment_bytes": 1 << 20}


def to_ms(hours):
    return None if hours is None else START_MS + round(hours * HOUR_MS)


def to_hours(ms):
    """Round a time down to the half hour, which drops the seconds that the calls take."""
    return None if ms is None else (ms - START_MS) // (HOUR_MS // 2) / 2


class Proxy:
    """Carries the client's connections."""

    def __init__(self):
        self._streams = []
        self.is_down = False

    def __call__(self, dial):
        async def dial_through(host, port):
            if self.is_down:
                raise ConnectionRefusedError
            self._streams.append(await dial(host, port))
            return self._streams[-1]

        return dial_through

    async def restart(self, seconds):
        """Break all connections, and refuse new ones for a while."""
        async with self.down():
            await trio.sleep(seconds)

    @asynccontextmanager
    async def down(self):
        self.is_down = True
        while self._streams:
            await self._streams.pop().aclose()
        yield
        self.is_down = False


class World:
    """One node or three, with a webhook receiver. `db` is a client of them."""

    def __init__(self, nursery, nodes, seed, small):
        settings = ALLOW | {"idle_timeout_ms": 1000 * HOUR_MS, "erasure_delay_ms": 1000}
        settings |= SMALL if small else {}
        self.cluster = Cluster(nursery, ("n1", "n2", "n3"), seed, settings) if nodes > 1 else None
        if self.cluster:
            self.machines = list(self.cluster.nodes.values())
            for node in self.machines:
                node.settings["kafka_listen"] = Address(node.name, PORT)
        else:
            clock = trio.lowlevel.current_clock()
            self.machines = [Broker(nursery, clock, seed, settings | {"kafka_listen": LISTEN})]
        internet = Internet(nursery)
        internet.attach(*self.machines)
        self.receiver = internet.receiver
        self.proxy = Proxy()
        self.db = None
        self.producer_ids = itertools.count()
        self._turn = 0

    def api(self):
        """Return an HTTP client of the next running node."""
        running = [one for one in self.machines if one.running]
        self._turn = self._turn + 1
        return Api(running[self._turn % len(running)])

    async def leader(self, partition):
        if not self.cluster:
            return self.machines[0]
        return self.cluster[(await self.db.cluster.topic(TOPIC))[partition].leader]

    @asynccontextmanager
    async def kafka(self, partition):
        raw = await RawKafka.connect(await self.leader(partition))
        yield raw
        await raw.stream.aclose()

    async def epochs(self):
        return [state.epoch for state in await self.db.cluster.topic(TOPIC)]

    async def advance_to(self, hours):
        """Jump to a full hour, as if every process had been suspended until then."""
        await self.revive()
        trio.lowlevel.current_clock().jump(hours * 3600 - trio.current_time())
        await trio.sleep(0.5 if self.cluster else 2)
        await self.steady()

    async def age(self, topic=TOPIC):
        """Give retention its passes. Write to every partition, or it may remember ids for longer."""
        await self.db.create_group(topic, "passing", start="latest")
        await self.db.delete_group(topic, "passing")
        if self.cluster:
            trio.lowlevel.current_clock().jump(11)
        await trio.sleep(0.5 if self.cluster else 25)
        await self.steady()

    async def restart(self, how, partition):
        """Take down a partition's leader. In a cluster, it stays away until `revive`.

        Return the statuses of the requests that have met its planned stop, and its start.
        """
        statuses = []
        await self.revive()
        node = await self.leader(partition)
        if how == "restore":
            await (vault := Vault()).create(self.db)
        if how == "stop":
            statuses.append(await _status_across_stop(node))
        else:
            await (node.kill() if self.cluster else node.crash())
        if how in {"rebuild", "restore"}:
            node.views.discard()
        if how == "restore":
            node.disk = MemoryDisk()
            vault.restore(node)
        if not self.cluster:
            node.launch()
            statuses.append((await Api(node).send("GET", "/topics")).status_code)
            await node.settled()
        await self.steady()
        return statuses

    @asynccontextmanager
    async def full_disks(self):
        """Leave a standalone node only its reserve. A cluster's node would hand its partitions over."""
        node = self.machines[0]
        before = node.disk.capacity
        if not self.cluster:
            node.leave_free(RESERVE_BYTES - 1)
        yield
        node.disk.capacity = before

    async def strand(self, partition, body):
        """Have a leader store a publish that no follower gets, and then crash it."""
        await self.revive()
        node = await self.leader(partition)
        self.cluster.hosts.isolate(node.name, [name for name in self.cluster.nodes])  # noqa: C416
        with trio.move_on_after(0.2), suppress(httpx.HTTPError):
            await Api(node).send("POST", f"/topics/{TOPIC}/events", json=body)
        await node.kill()
        self.cluster.hosts.heal()
        await self.steady()

    async def revive(self):
        """Start the node that is away, and wait until it has caught up."""
        for node in self.machines:
            if not node.running:
                await node.start()
                await self.steady()

    async def steady(self):
        """Wait until every partition is served, and keep its leadership from moving back later."""
        with trio.fail_after(120):
            while True:
                with suppress(ChronosError):
                    if not self.cluster or await self._pin_leaders():
                        await self.db.cancel(TOPIC, "no such id")
                        return
                await trio.sleep(0.25)

    async def _pin_leaders(self):
        running = {node.name for node in self.cluster.running}
        for state in await self.db.cluster.topic(TOPIC):
            in_sync = {copy.node for copy in state.copies if copy.in_sync}
            if state.leader not in running or not running <= in_sync:
                return False
            if state.leader != state.copies[0].node:
                await self.db.cluster.transfer(state.leader, topic=TOPIC, partition=state.partition)
        return True

    def holders(self, texts):
        """Return the texts that some file or view holds, each with one such place."""
        found = {}
        for number, node in enumerate(self.machines):
            places = {path: searchable(node.disk.read_file(path)) for path in node.disk.files()}
            places["the views"] = b"".join(value for _, value in node.views.store.scan())
            for place, data in places.items():
                found |= {one: f"{place} of node {number}" for one in texts if one.encode() in data}
        return found


@asynccontextmanager
async def world(nodes, seed, *, small):
    schedule_by(seed)
    async with trio.open_nursery() as nursery:
        one = World(nursery, nodes, seed, small)
        for machine in one.machines:
            machine.launch()
        for machine in one.machines:
            await machine.settled()
        try:
            with patch.object(key_lines, "LINE_MAX", 1 if small else key_lines.LINE_MAX):
                client = (one.cluster or one.machines[0]).library(timeout_s=30, proxy=one.proxy)
                async with client as one.db:
                    yield one
        finally:
            for machine in one.machines:
                if machine.died:
                    await machine.stop()  # Raises its error, which explains any other.
                await machine.end_process()
        nursery.cancel_scope.cancel()


async def _status_across_stop(node):
    """Stop a node while a request is arriving."""
    async with connected(node.node.http) as stream, trio.open_nursery() as nursery:
        await stream.send_all(b"GET /api/v1/topics HTTP/1.1\r\n")
        await trio.sleep(0.01)
        nursery.start_soon(node.stop)
        await trio.sleep(0.01)
        await stream.send_all(b"Host: localhost\r\n\r\n")
        [reply] = await Conversation(stream).replies()
    return reply.status
