"""Simulated clients that feed and run the transactional pipeline of `tests.proof.pipeline`."""

from contextlib import suppress
from itertools import count
from typing import Final, final

import trio

from chronosdb.client import Client, DeliveryBatch
from chronosdb.node.broker.broker import TRANSACTION_TOPIC
from chronosdb.wire.errors import ChronosError
from tests.proof import pipeline
from tests.proof.pipeline import GROUP, LEDGER, STAGES
from tests.proof.recorded import Recorded
from tests.simulation.clients import Actor
from tests.simulation.world import World

_FOREVER_MS: Final = 3650 * 86_400_000
_POLL_S: Final = 0.5


@final
class Feeder(Actor):
    """A client that starts items, and repeats a transaction until it gets an answer."""

    has_to_finish = True

    def __init__(self, world: World) -> None:
        super().__init__(world, "feeder")
        self._started = 0

    async def create_topics(self, db: Recorded) -> None:
        """Create the pipeline's topics. The stages have the run's retention."""
        settings = self.world.swarm.topic
        lasting = {name: value for name, value in settings.items() if "retention" not in name}
        for stage in STAGES:
            await db.create_topic(
                stage, self.random.choice((1, 1, 2)), **settings, max_attempts=1000
            )
        await db.create_topic(LEDGER, **lasting)
        await db.create_topic(TRANSACTION_TOPIC, **lasting | {"dedup_window_ms": _FOREVER_MS})

    async def work(self) -> None:
        async with self.world.connected(self.name, self.one_of(1.5, 10)) as db:
            while await self.pause(0.3):
                await self._start(db)
        async with self.world.connected(self.name) as db:
            while not await self._start(db):  # noqa: ASYNC110 - retry loop
                await trio.sleep(_POLL_S)

    async def _start(self, db: Recorded) -> bool:
        try:
            await pipeline.start(db.client, db.recorder, f"item-{self._started}")
        except ChronosError:
            return False
        self._started += 1
        return True

    async def wait_for_outputs(self, bound_s: float) -> None:
        """Wait until every item has passed all stages, allowing `bound_s` for each stage."""
        world = self.world
        async with world.connected("judge") as db:
            with trio.move_on_after(len(STAGES) * bound_s + self._started) as patience:
                while not await self._is_done(db.client):  # noqa: ASYNC110 - polling
                    await trio.sleep(_POLL_S)
        if patience.cancelled_caught:
            world.violation("I20: the pipeline did not finish after healing")
        world.recorder.saw("relayed", {"consumed": STAGES})

    async def _is_done(self, db: Client) -> bool:
        with suppress(ChronosError):
            return len(await pipeline.finished(db)) >= self._started and not any(
                partition.outbox.backlog
                for one in self.world.computers
                if one.node is not None and one.node.mode is not None
                for partition in one.node.mode.partition_manager.open_partitions()
            )
        return False


@final
class Stage(Actor):
    """A consumer of one stage. During faults, it sometimes commits only after its lease ran out."""

    def __init__(self, world: World, stage: str) -> None:
        super().__init__(world, f"worker-of-{stage}")
        self._stage = stage
        self._mode = self.random.choice(("ordered", "shared", "keyed"))
        self._numbers = count()

    async def work(self) -> None:
        while True:
            async with self.world.connected(self.name, self.one_of(2, 10)) as db:
                with suppress(ChronosError):
                    await self._consume(db.client)
            await trio.sleep(0.1)

    async def _consume(self, db: Client) -> None:
        async with (
            db.consume(self._stage, group=GROUP, mode=self._mode, credits=16) as events,
            trio.open_nursery() as nursery,
        ):
            with suppress(ChronosError):
                async for batch in events.batches(int(self.one_of(1, 8))):
                    for part in batch.by_partition():
                        nursery.start_soon(self._handle, part)

    async def _handle(self, batch: DeliveryBatch) -> None:
        world = self.world
        if self.random.random() < 0.1:
            await self.pause(2 * world.swarm.settings["ack_timeout_ms"] / 1000)
        name = f"{self._stage}.{next(self._numbers)}"
        with suppress(ChronosError):
            await pipeline.advance(batch.transaction(), world.recorder, name, self._stage, batch)
