"""Count the whole life of single events among many partitions: publish, firing, delivery and ack."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager
from random import Random
from typing import Final

import trio
from trio.testing import MockClock

from chronosdb.client import Client
from tests.support.in_cluster import cluster
from tests.support.in_process import broker

_TOPICS: Final = [f"t{n}" for n in range(8)]
_PARTITIONS: Final = 6
_PAYLOAD: Final = b"x" * 256
#: Events are published this far apart, so that few of them share a commit.
_GAP_S: Final = 0.005
#: Uncounted events, which open every partition, and those that are counted.
_WARM: Final = 150
EVENTS: Final = 60


async def live(clock: MockClock, nodes: int, counted: AbstractContextManager[object]) -> None:
    """Publish and consume steadily, and enter `counted` for the time of `EVENTS` publishes."""
    rng = Random(0)
    async with _deployment(clock, nodes) as (db, now_ms), trio.open_nursery() as tasks:
        for topic in _TOPICS:
            await db.create_topic(topic, partitions=_PARTITIONS)
            tasks.start_soon(_consume, db, topic)
        await trio.sleep(3)

        async def publish(count: int) -> None:
            for _ in range(count):
                due_ms = now_ms() + rng.randrange(200, 600)
                message_id = rng.randbytes(16).hex()
                await db.publish(rng.choice(_TOPICS), _PAYLOAD, message_id=message_id, at=due_ms)
                await trio.sleep(_GAP_S)

        await publish(_WARM)
        with counted:
            await publish(EVENTS)
        tasks.cancel_scope.cancel()


@asynccontextmanager
async def _deployment(
    clock: MockClock, nodes: int
) -> AsyncIterator[tuple[Client, Callable[[], int]]]:
    if nodes == 1:
        async with broker(clock) as node, node.library() as db:
            yield db, lambda: node.now_ms
    else:
        async with cluster(clock) as three, three.library() as db:
            yield db, lambda: three.any.now_ms


async def _consume(db: Client, topic: str) -> None:
    async with db.consume(topic, group="g", mode="shared", credits=2000) as events:
        async for event in events:
            event.ack_nowait()
