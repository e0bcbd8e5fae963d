"""Runs a workload on real nodes and workers, in virtual time."""

import gc
from contextlib import AsyncExitStack
from unittest.mock import patch

import trio

from chronosdb.client import Seams, Worker, connect, prepare_event
from chronosdb.node.configuration.config import Address
from chronosdb.node.groups.subscription import Subscription
from chronosdb.testing.network import AnyioStream
from chronosdb.testing.random_source import Random
from tests.simulation.computer import Computer, RepairRegion
from tests.simulation.leaping_clock import LeapingClock, sleep
from tests.simulation.network import Network
from tests.simulation.trace import EndlessRun, Trace
from tests.support.seeded_trio import schedule_by

_EPOCH_MS = 1_900_000_000_000
#: The time from the workers' start until the first event is due. Ordered groups settle in it.
_LEAD_S = 3
_EVENTS_MAX = 2_000_000


class _Counter(Trace):
    """Only notices a livelock. Nobody needs the digest, which is slow."""

    def note(self, *_event):
        self.events += 1
        if self.events > _EVENTS_MAX:
            raise EndlessRun


class _Run:
    def __init__(self, workload, clock, nursery):
        self._workload = workload
        self._random = Random(0)
        trace = _Counter(clock.current_time)
        self._network = Network(trace, self._random, short_reads=0)
        self._around = RepairRegion(nursery, clock, trace, self._network, 0.0, self._random)
        self._names = [f"n{number}" for number in range(workload.nodes)]
        self._lengths_s = [iter(topic.lengths_s) for topic in workload.topics]
        self._left = sum(len(topic.events) for topic in workload.topics)
        self._all_started = trio.Event()
        self._repeats = 0
        self._zero_s = 0.0
        self.nodes = [self._node(name) for name in self._names]
        #: By topic and event: when it started, and on which worker.
        self.starts_s = [[None] * len(topic.events) for topic in workload.topics]
        self.owners = [[None] * len(topic.events) for topic in workload.topics]
        #: When each event was last delivered, and the times of the deliveries before that.
        self._delivered_s = {}
        self.wasted_s = []

    def watch_deliveries(self):
        deliver = Subscription.deliver

        def watched(member, message, count):
            for position in () if self._all_started.is_set() else message.positions.cast("q"):
                event = member.topic, message.partition, position
                if event in self._delivered_s:
                    self.wasted_s.append(self._delivered_s[event])
                self._delivered_s[event] = trio.current_time() - self._zero_s
            deliver(member, message, count)

        return patch.object(Subscription, "deliver", watched)

    async def play(self, limit_s):
        for node in self.nodes:
            node.launch()
        for node in self.nodes:
            await node.settled()
        async with AsyncExitStack() as stack:
            db = await stack.enter_async_context(self._connect())
            for topic in (*self._workload.topics, *self._workload.idle):
                await db.create_topic(topic.name, topic.partitions)
            for number in range(self._workload.workers):
                own = await stack.enter_async_context(self._connect())
                await stack.enter_async_context(self._worker(number).running(own))
            self._zero_s = round(trio.current_time()) + _LEAD_S
            for topic in self._workload.topics:
                events = [self._prepare(topic, *one) for one in enumerate(topic.events)]
                await db.publish_many(topic.name, events)
            with trio.move_on_at(self._zero_s + limit_s):
                await self._all_started.wait()
            self._all_started.set()
        assert not self._repeats, "events have started twice"

    def _node(self, name):
        settings = {"advertise": Address(name, 9000)}
        if len(self._names) > 1:
            founders = tuple((one, Address(one, 9001)) for one in self._names)
            settings |= {"cluster_name": "blue", "initial_cluster": founders, "node_id": name}
            settings["peer_advertise"] = Address(name, 9001)
        detour_s = self._workload.detours_s[self._names.index(name)]
        for link in (self._network.link("client", name), self._network.link(name, "client")):
            link.latency_s += (self._workload.round_trip_s + detour_s) / 2
        random = Random(self._random.random())
        return Computer(self._around, settings, name=name, start_ms=_EPOCH_MS, random=random)

    def _connect(self):
        async def dial(host, port):
            return AnyioStream(await self._network.dial("client", host, port))

        def now_ms():
            return _EPOCH_MS + int(1000 * trio.current_time())

        seams = Seams(now_ms, self._random.randbytes, self._random.random)
        addresses = ",".join(f"{name}:9000" for name in self._names)
        return connect(addresses, stream_factory=dial, seams=seams)

    def _prepare(self, topic, number, event):
        at_ms = _EPOCH_MS + round(1000 * (self._zero_s + event.due_s))
        key = None if event.key is None else str(event.key)
        return prepare_event(topic.name, b"", message_id=str(number), key=key, at=at_ms)

    def _worker(self, number):
        slots = self._workload.slots
        topics = (*self._workload.topics, *self._workload.idle)
        worker = Worker(grace=0, concurrency=slots if len(topics) > 1 else None)
        for index, topic in enumerate(topics):
            if number >= topic.first_worker:
                worker.handler(
                    topic.name,
                    group="g",
                    concurrency=slots,
                    timeout="2h",
                    group_rate=topic.rate,
                    mode=topic.mode,
                    priority=topic.priority,
                )(self._handler(index, number))
        return worker

    def _handler(self, index, worker):
        async def handle(event):
            number = int(event.message_id)
            if self.starts_s[index][number] is not None:
                # At the end, each worker that stops hands its running events to the others.
                self._repeats += not self._all_started.is_set()
                return
            self.starts_s[index][number] = trio.current_time() - self._zero_s
            self.owners[index][number] = worker
            self._left -= 1
            if not self._left:
                self._all_started.set()
            await sleep(next(self._lengths_s[index]))

        return handle


def run_real(workload, limit_s):
    """Return when each event of each topic starts, or None if not by `limit_s`, and its worker.

    Also return the times of the deliveries that led to no start.
    """
    clock = LeapingClock()

    async def main():
        async with trio.open_nursery() as nursery:
            run = _Run(workload, clock, nursery)
            with run.watch_deliveries():
                await run.play(limit_s)
            for node in run.nodes:
                await node.kill()
            nursery.cancel_scope.cancel()
        return run.starts_s, run.owners, run.wasted_s

    # Garbage collection would run finalizers at times that depend on earlier runs.
    gc.collect()
    gc.disable()
    schedule_by(0)
    try:
        return trio.run(main, clock=clock)
    finally:
        gc.enable()
