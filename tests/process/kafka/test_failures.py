"""Consumers and nodes are killed under load; no record is lost, early or renumbered."""

import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from chronosdb.client import connect
from tests.process.harness import now_ms
from tests.process.kafka.deployments import KafkaCluster, deployed

PARTITIONS = 6


class Load:
    """An idempotent producer of scheduled records, and everything that the members receive."""

    def __init__(self, nursery, bootstrap, strategy):
        self._nursery = nursery
        self._member = [sys.executable, Path(__file__).with_name("member.py"), bootstrap, strategy]
        self._producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
        self.producing = True
        self.sent = 0
        #: The (partition, offset) of each record received, by its number.
        self.places = {}

    async def produce(self):
        def check(error, _record):
            assert error is None

        try:
            await self._send(check)
        finally:
            del self._producer  # Stops its threads, which would keep reconnecting.

    async def _send(self, check):
        while self.producing or len(self._producer):
            for _ in range(50 * self.producing):
                due = b"%d" % (now_ms() + self.sent * 37 % 1000)
                self._producer.produce(
                    "t",
                    b"%d %s" % (self.sent, due),
                    partition=self.sent % PARTITIONS,
                    headers={"chronos-schedule-ts": due},
                    on_delivery=check,
                )
                self.sent += 1
            self._producer.poll(0)
            await trio.sleep(0.1)

    async def add_member(self, *options):
        command = [*self._member, *options]
        run = partial(trio.run_process, command, stdout=subprocess.PIPE, check=False)
        process = await self._nursery.start(run)
        self._nursery.start_soon(self._record, process.stdout)
        return process

    async def _record(self, output):
        rest = b""
        async with output:
            async for data in output:
                *lines, rest = (rest + data).split(b"\n")
                for line in lines:
                    partition, offset, number, due_ms, received_ms = map(int, line.split())
                    assert received_ms >= due_ms
                    assert self.places.setdefault(number, (partition, offset)) == (
                        partition,
                        offset,
                    )

    async def caught_up(self):
        """Wait until every record sent so far has been received."""
        wanted = set(range(max(self.sent, 200)))
        while not wanted <= self.places.keys():  # noqa: ASYNC110
            await trio.sleep(0.1)


@asynccontextmanager
async def checked_load(servers, bootstrap, strategy):
    """Run a load; afterwards, compare what was received with the log and the committed offsets."""
    async with connect(servers) as db, trio.open_nursery() as nursery:
        await db.create_topic("t", PARTITIONS)
        load = Load(nursery, bootstrap, strategy)
        nursery.start_soon(load.produce)
        with trio.fail_after(120):
            yield load
            load.producing = False
            await load.caught_up()
            while sum(p.position for p in (await db.group("t", "g")).partitions) != load.sent:  # noqa: ASYNC110
                await trio.sleep(0.1)
        stored = [
            (int(event.payload.split()[0]), (event.partition, event.position))
            async for event in db.replay("t", by="fired")
        ]
        assert sorted(stored) == sorted(load.places.items())
        nursery.cancel_scope.cancel()


@pytest.mark.soak
@pytest.mark.parametrize("strategy", ["cooperative-sticky", "range"])
async def test_a_member_is_killed_in_mid_rebalance(strategy, tmp_path):
    async with (
        deployed("standalone", tmp_path) as addresses,
        checked_load(*addresses, strategy) as load,
    ):
        doomed = await load.add_member("doomed")
        await load.caught_up()
        await load.add_member()
        await load.add_member()
        assert await doomed.wait() == -signal.SIGKILL
        await load.caught_up()


@pytest.mark.soak
async def test_a_leader_that_also_coordinates_the_group_is_killed_and_returns(tmp_path):
    cluster = KafkaCluster(tmp_path)
    async with (
        cluster.running(),
        checked_load(cluster.servers, cluster.bootstrap, "cooperative-sticky") as load,
    ):
        await load.add_member()
        await load.add_member()
        await load.caught_up()
        admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
        group = await trio.to_thread.run_sync(admin.describe_consumer_groups(["g"])["g"].result)
        del admin
        address = f"{group.coordinator.host}:{group.coordinator.port}"
        [victim] = [name for name in cluster.kafka if cluster.kafka[name] == address]
        if victim not in await cluster.leaders("t"):
            async with connect(cluster.servers) as db:
                await db.cluster.transfer(victim, topic="t")
        while victim not in await cluster.leaders("t"):  # noqa: ASYNC110
            await trio.sleep(0.2)
        await cluster.kill(victim)
        await load.caught_up()
        await cluster.start(victim)
        await load.caught_up()
