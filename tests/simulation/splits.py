"""A topic that is split again and again, while faults strike in every phase (I33).

Its application sends each key's jobs one after another, sets timers and cancels some. No job may be
lost, stored twice or out of its key's order, and a split must succeed once the faults have ended.
"""

from collections import Counter
from contextlib import suppress
from itertools import count

import trio

from chronosdb.client import ChronosError, Event
from chronosdb.node.partition.partition_id import PartitionId
from chronosdb.testing.machine import DATA_DIR
from chronosdb.wire import partition_for
from tests.simulation.clients import Actor

TOPIC = "growing"
#: The fault kind that waits for a phase of a split, and then strikes with another fault.
INTERRUPTED = "split interrupted"
PHASES = ("copying", "draining", "sealing", "opening")
_KEYS = "abcdefgh"
_FAR_MS = 30 * 86_400_000
#: The count that the faults may lead to. The last split doubles it.
_PARTITIONS_MAX = 8
_FINISH_S = 60.0


async def wait_for_phase(world, phase, seconds):
    """Wait until the topic's split is in a phase, and return whether that came in time."""
    before = None
    with trio.move_on_after(seconds):
        while True:
            view = world.metadata_view()
            if (topic := view and view.topics.get(TOPIC)) is not None:
                split = topic.running_split
                is_opening = topic.partitions != (before := before or topic.partitions)
                if phase == ("opening" if is_opening else split and split.phase.value):
                    return True
            await trio.sleep(0.004)
    return False


class _Publisher(Actor):
    """Repeats each call until it is answered."""

    has_to_finish = True

    def __init__(self, world):
        super().__init__(world, "growing-publisher")
        self.acknowledged = {}
        self.cancelled = set()
        self._sent = Counter()
        self._timers = count()
        self._batch = []
        self._cancel = None

    async def work(self):
        async with self.world.connected(self.name, 3) as db:
            while await self.pause(0.1) or self._batch or self._cancel:
                try:
                    await self._call(db.client)
                except ChronosError:
                    await trio.sleep(0.1)

    async def _call(self, db):
        if self._cancel:
            event = self._cancel
            done = await db.cancel(TOPIC, event.message_id, key=event.key)
            if done.outcome != "cancelled":
                self.world.violation(f"I33: the cancel of {event.message_id} is {done.outcome}")
            self.cancelled.add(event.message_id)
            self._cancel = None
        self._batch = self._batch or self._new_batch()
        for event, result in zip(
            self._batch, await db.publish_many(TOPIC, self._batch), strict=True
        ):
            if event.message_id in self.acknowledged and not result.duplicate:
                self.world.violation(f"I33: the id {event.message_id} was forgotten")
            self.acknowledged[event.message_id] = event
        self._batch = []
        timers = [one for one in self.acknowledged.values() if one.schedule_ts]
        self._cancel = self.random.choice(timers) if self.random.random() < 0.2 else None

    def _new_batch(self):
        """Return the next job of a few keys, a timer, and an event that was sent before."""
        keys = self.random.sample(_KEYS, self.random.randint(1, 3))
        self._sent.update(keys)
        jobs = [
            Event(payload=b"x" * 200, key=key, message_id=f"{key}{self._sent[key]}") for key in keys
        ]
        key = self.random.choice([None, *_KEYS])
        name = f"timer{next(self._timers)}"
        timer = Event(
            payload=b"", key=key, message_id=name, schedule_ts=self.world.now_ms + _FAR_MS
        )
        old = list(self.acknowledged.values())
        return [*jobs, timer, *self.random.sample(old, min(1, len(old)))]


class _Worker(Actor):
    def __init__(self, world):
        super().__init__(world, "growing-worker")
        #: The number of each key's last job.
        self.last = Counter()

    async def work(self):
        async with self.world.connected(self.name, 3) as db:
            while True:
                with suppress(ChronosError):
                    async with db.client.consume(TOPIC, group="g", mode="keyed") as events:
                        async for event in events:
                            self._started(event.message_id)
                            await trio.sleep(self.one_of(0, 0, 0, 0.02, 0.1))
                            await event.ack()
                await trio.sleep(0.2)

    def _started(self, name):
        key = name[0]
        if name not in {f"{key}{self.last[key]}", f"{key}{self.last[key] + 1}"}:
            self.world.violation(f"I33: job {name} has started after {key}{self.last[key]}")
        self.last[key] = int(name[1:]) if key in _KEYS else 0


class _Splitter(Actor):
    async def work(self):
        async with self.world.connected(self.name, 3) as db:
            while await self.pause(0.7):
                with suppress(ChronosError):
                    await self._split(db.client)

    async def _split(self, db):
        target = (await db.topic(TOPIC)).partitions * self.random.choice((2, 2, 2, 4))
        if target <= _PARTITIONS_MAX:
            await db.split_topic(TOPIC, target, max_pause=self.one_of(0.5, 10), wait=False)
            if self.random.random() < 0.3:
                await wait_for_phase(self.world, self.random.choice(PHASES), 1)
                await db.cancel_split(TOPIC)
            while (await db.split_status(TOPIC)).phase in PHASES:  # noqa: ASYNC110
                await trio.sleep(0.3)
            self.world.trace.fault(f"split {(await db.split_status(TOPIC)).phase}")


class SplitsWorkload:
    """The workload in one run."""

    def __init__(self, world):
        self._world = world
        self._publisher = _Publisher(world)
        self._worker = _Worker(world)
        self.actors = [self._publisher, self._worker, _Splitter(world, "splitter")]

    async def create(self, db):
        own = self._world.swarm.topic
        safety = {name: own[name] for name in ("replication", "min_insync") if name in own}
        await db.create_topic(TOPIC, max_attempts=1000, dedup_window_ms=_FAR_MS, **safety)
        await db.create_group(TOPIC, "g", mode="keyed")

    async def finish(self, bound_s):
        """Split the topic once more, and wait until everything about it is right."""
        faults = ["the last split does not end"]
        async with self._world.connected("judge") as db:
            with trio.move_on_after(2 * bound_s + _FINISH_S):
                await self._split_once(db.client)
                while faults:
                    await trio.sleep(1)
                    try:
                        faults = [one async for one in self._faults(db.client)]
                    except ChronosError as error:
                        faults = [str(error)]
        for fault in faults:
            self._world.violation(f"I33: {fault}")

    async def _split_once(self, db):
        target = None
        while True:
            with suppress(ChronosError):
                status = await db.split_status(TOPIC)
                target = target or max(status.target, 2 * status.partitions)
                return await db.split_topic(TOPIC, target)
            await trio.sleep(1)

    async def _faults(self, db):
        sent = self._publisher.acknowledged
        partitions = (await db.topic(TOPIC)).partitions
        stored = Counter([(one.message_id, one.partition) async for one in db.replay(TOPIC)])
        wanted = Counter(
            (name, partition_for(one.key, name.encode(), partitions)) for name, one in sent.items()
        )
        if stored != wanted:
            yield f"the topic lacks {list(wanted - stored)}, and has {list(stored - wanted)} besides"
        timers = {name for name, one in sent.items() if one.schedule_ts} - self._publisher.cancelled
        pending = sorted([one.message_id async for one in db.pending(TOPIC)])
        if pending != sorted(timers):
            yield f"the pending events differ by {timers.symmetric_difference(pending)}"
        if late := [n for n in sent if n[0] in _KEYS and int(n[1:]) > self._worker.last[n[0]]]:
            yield f"the jobs {late} have not started"
        if lag := (await db.group(TOPIC, "g")).lag:
            yield f"the group is {lag} events behind"
        if spare := list(self._spare_copies()):
            yield f"copies are left over: {spare}"

    def _spare_copies(self):
        topic = self._world.metadata_view().topics[TOPIC]
        for computer in self._world.computers:
            names = computer.disk.listdir(f"{DATA_DIR}/partitions")
            for number in range(topic.partitions, 4 * _PARTITIONS_MAX):
                if PartitionId(TOPIC, topic.id, number).directory in names:
                    yield computer.name, number
