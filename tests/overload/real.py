"""Runs a program on a real node whose work takes virtual time."""

import gc
import sys
from functools import cache, partial
from itertools import count
from random import Random
from statistics import mean

import trio

from chronosdb.testing.machine import Machine
from chronosdb.wire import EventBatch
from chronosdb.wire import messages as m
from chronosdb.wire.limits import MAX_TIME_MS
from tests.overload.clients import CLIENTS, HELD_JOBS
from tests.overload.history import Request
from tests.overload.kinds import CANCELLING, CHORES, ENDED, JOBS, WAITING, batch_of
from tests.overload.processor import Processor
from tests.overload.programs import KINDS, LENGTH_S, TOPICS, USERS, Source
from tests.overload.wires import Poller, Port, Ports, Wire
from tests.support.in_process import START_MS
from tests.support.kafka import LISTEN, PORT
from tests.support.machines import connect_library
from tests.support.raw_client import RawClient, event
from tests.support.secured import ADMIN_TOKEN, require_login, token_of
from tests.support.seeded_trio import schedule_by

#: The clients send no pings of their own.
_SETTINGS = {"idle_timeout_ms": 10**7, "http_idle_timeout_ms": 10**7, "kafka_listen": LISTEN}
_CHORE_S = 0.1
#: The requests with which a cost is measured. They come at once, and are too few to be refused.
_SAMPLE = 48


class _World:
    """A node with users and topics, and the clients' way to it."""

    def __init__(self, nursery, processor, seed):
        self.processor = processor
        self.tokens = {}
        self._nursery = nursery
        self._random = Random(seed)
        self._names = count()
        self._machine = Machine(nursery, dict(_SETTINGS), start_ms=START_MS, seed=seed)
        self._machine.network = self._network = Ports()
        self._admin = RawClient(self._network.connect, lambda: self._machine.now_ms)
        self._ports = {"http": Port()}
        self._poller = Poller()

    async def start(self):
        require_login(self._machine)
        await self._machine.start()
        native, *_ = self._network.ports.values()
        self._ports |= {"native": native, "kafka": self._network.ports[PORT]}
        self._nursery.start_soon(self._poller.run)
        accept = self._machine.node.http._accept
        self._nursery.start_soon(accept, self._ports["http"], self._nursery)
        dial = self._network.dial
        async with connect_library(self._machine, "node:9000", dial, token=ADMIN_TOKEN) as db:
            for user in USERS:
                self.tokens[user] = await token_of(db, user, "role:admin")
        await self._admin.connect(ADMIN_TOKEN)
        for topic in (*TOPICS, JOBS):
            await self._admin.create_topic(topic)
            await self._admin.get("none", topic=topic)
            await self._admin.call(m.Publish, topic, 0, batch_of(ENDED))
            await self._admin.call(m.Change, topic, 0, ENDED.encode(), None)
        await self._admin.publish(*(event(f"job-{n}") for n in range(HELD_JOBS)), topic=JOBS)

    async def stop(self):
        await self._machine.stop()

    def dial(self, entrance, address, receiver):
        wire = Wire(self.processor, self._poller, address, receiver)
        self._ports[entrance].queue.send_nowait(wire)
        return wire

    async def prepare(self, sources, costs_s):
        """Connect the clients, and return each request with its client."""
        plan = []
        for index, source in enumerate(sources):
            client = CLIENTS[source.client](self, source, f"c{next(self._names)}")
            own = [
                Request(f"r{next(self._names):06}", kind, index, client.caller, at_s, *terms)
                for at_s, kind, *terms in self._draw(source, costs_s)
            ]
            if doomed := [one.name for one in own if one.kind in CANCELLING]:
                for at in range(0, len(doomed), 1000):
                    batch = batch_of(*doomed[at : at + 1000])
                    await self._admin.call(m.Publish, source.topic, 0, batch)
            plan += [(one, client) for one in own]
        await trio.sleep(1)
        return plan

    def _draw(self, source, costs_s):
        """Yield the time, kind, timeout and cost of a source's requests."""
        random = self._random
        amount = max(8, round(source.work_s / mean(costs_s[kind] for kind in source.kinds)))
        for part in sorted(random.random() for _ in range(amount)):
            kind = random.choice(source.kinds)
            yield source.start_s + part * source.length_s, kind, source.timeout_s, costs_s[kind]
        if source.client == "worker":
            for number in range(round(LENGTH_S / _CHORE_S)):
                yield number * _CHORE_S, random.choice(list(CHORES)), source.timeout_s, 0.0

    async def play(self, plan):
        """Send the requests, and wait until each is answered or its caller has given up."""
        zero_s = trio.current_time()
        waiting = [request for request, _ in plan]
        for request, client in plan:
            self.processor.call_at(zero_s + request.sent_s, partial(client.send, request))
        self.processor.is_on = True
        while waiting and not self.processor.errors:
            await trio.sleep(0.05)
            now_s = trio.current_time() - zero_s
            while waiting and (waiting[-1].outcome or waiting[-1].deadline_s < now_s):
                waiting.pop()
        self.processor.is_on = False
        await trio.sleep(5)
        for request, _ in plan:
            request.answered_s -= zero_s

    async def note_effects(self, requests):
        offsets = {}
        for topic in TOPICS:
            after = None
            while True:
                page = await self._admin.call(
                    m.ListPending, topic, 0, 0, MAX_TIME_MS, None, after, 1000
                )
                batch = EventBatch(page.batch) if page.offsets else None
                for row, offset in enumerate(page.offsets.cast("q")):
                    offsets[batch.payload(row).decode().strip('"')] = offset
                if (after := page.next) is None:
                    break
        for one in requests:
            if one.kind in CANCELLING:
                one.has_effect = one.name not in offsets
            elif one.kind not in CHORES | WAITING and one.kind != "Hello":
                one.offset = offsets.get(one.name)
                one.has_effect = one.offset is not None


def _clear_caches():
    for name, module in list(sys.modules.items()):
        if name.startswith("chronosdb."):
            for value in list(vars(module).values()):
                if hasattr(type(value), "cache_clear"):
                    value.cache_clear()


def _simulate(seed, scenario):
    processor = Processor()

    async def main():
        async with trio.open_nursery() as nursery:
            world = _World(nursery, processor, seed)
            await world.start()
            result = await scenario(world)
            await world.stop()
            nursery.cancel_scope.cancel()
        return result

    # Caches and finalizers would make the number of calls depend on earlier runs.
    _clear_caches()
    gc.collect()
    gc.disable()
    schedule_by(seed)
    try:
        result = trio.run(main, clock=processor, instruments=[processor])
    finally:
        gc.enable()
    if processor.errors:
        raise processor.errors[0]
    return result


async def _measure(world):
    costs_s = {}
    for client, kinds in KINDS.items():
        for kind in (one for one in kinds if one not in costs_s):
            plan = await world.prepare([Source(client, (kind,), _SAMPLE, length_s=0)], {kind: 1})
            before_s = world.processor.busy_s
            await world.play(plan)
            assert all(one.outcome == "served" for one, _ in plan), str(plan[-1][0])
            costs_s[kind] = (world.processor.busy_s - before_s) / _SAMPLE
    return costs_s


@cache
def measured_costs_s():
    """Return the node's time for a request of each kind."""
    _simulate(0, _measure)  # A first use imports modules.
    return _simulate(0, _measure)


def run_real(sources, seed=0):
    """Return the requests of a program with their outcomes, in the order in which they were sent."""
    costs_s = measured_costs_s()

    async def scenario(world):
        plan = await world.prepare(sources, costs_s)
        plan.sort(key=lambda pair: pair[0].sent_s)
        await world.play(plan)
        requests = [request for request, _ in plan]
        await world.note_effects(requests)
        return requests

    return _simulate(seed, scenario)
