"""The limits on a buffered publisher's bytes."""

from contextlib import asynccontextmanager

import anyio
import pytest

from chronosdb.client.publishing.buffered import BufferedPublisher
from chronosdb.client.results import PublishResult
from chronosdb.client.runtime.seams import Seams
from chronosdb.wire.errors import InvalidArgument, Timeout
from tests.client.fake_node import on_fake_node
from tests.client.virtual_time import both_backends

MIB = 2**20
LARGE = bytes(MIB)


class Nodes:
    """Stores that many events a second. The partitions in `down` time out. A key is a partition."""

    def __init__(self, rate=4, down=()):
        self.rate = rate
        self.down = down
        self.stored = self.in_flight = self.most_in_flight = 0
        self._link = anyio.Lock()

    async def publish(self, events):
        if events[0].key in self.down:
            await anyio.sleep(10)
            raise Timeout("no answer")
        self.in_flight += len(events)
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        async with self._link:
            await anyio.sleep(len(events) / self.rate)
        await anyio.sleep(0.1)
        self.in_flight -= len(events)
        self.stored += len(events)
        return [PublishResult(event.message_id, 0, 0, duplicate=False) for event in events]

    @asynccontextmanager
    async def publisher(self, linger=0.005, **options):
        options |= {"linger": linger, "max_batch": 1000, "max_buffered": 10_000}
        async with anyio.create_task_group() as tasks:
            yield BufferedPublisher(self.publish, lambda one: one.key, tasks, Seams(), **options)
            tasks.cancel_scope.cancel()


async def send(publisher, count, key="a"):
    return [await publisher.send(LARGE, key=key) for _ in range(count)]


def unconfirmed(handles):
    return sum(not handle.done for handle in handles)


@pytest.mark.parametrize("linger", [0.005, 3600])
@both_backends
async def test_send_waits_at_32_mib_while_batches_are_taken(linger):
    async with Nodes().publisher(linger) as publisher:
        with anyio.fail_after(20):
            assert unconfirmed(await send(publisher, 80)) <= 32


@pytest.mark.parametrize(("rate", "least", "most"), [(2, 4, 4), (1000, 16, 32)])
@both_backends
async def test_the_bytes_in_flight_follow_the_speed(rate, least, most):
    nodes = Nodes(rate)
    async with nodes.publisher() as publisher:
        await send(publisher, 100)
    assert least <= nodes.most_in_flight <= most


@both_backends
async def test_an_outage_neither_stops_send_nor_adds_up_timeouts():
    async with Nodes(down={b"a"}).publisher() as publisher:
        with anyio.fail_after(2.5):
            await send(publisher, 200)
        with anyio.fail_after(20), pytest.raises(Timeout):
            await publisher.flush()


@both_backends
async def test_the_limit_returns_after_an_outage():
    nodes = Nodes(20, down={b"a"})
    async with nodes.publisher() as publisher:
        *_, last = await send(publisher, 40)
        nodes.down = ()
        await last
        assert unconfirmed(await send(publisher, 80)) <= 32


@both_backends
async def test_a_stalled_partition_leaves_the_others_their_limit():
    async with Nodes(20, down={b"a"}).publisher() as publisher:
        await send(publisher, 100)
        with anyio.fail_after(5):
            assert unconfirmed(await send(publisher, 80, "b")) <= 32


@pytest.mark.parametrize(
    "content", [{"payload": LARGE}, {"payload": b"", "meta": {"m": "x" * 999}}]
)
@both_backends
async def test_the_option_holds_in_an_outage(content):
    async with Nodes(down={b"a"}).publisher(max_buffered_bytes=1000) as publisher:
        first = await publisher.send(key="a", **content)
        await publisher.send(b"", key="a")
        assert first.done


@on_fake_node
async def test_the_option_must_be_positive(db):
    with pytest.raises(InvalidArgument, match="max_buffered_bytes"):
        async with db.publisher("orders", max_buffered_bytes=0):
            pass
