"""Runs a program on real nodes and workers in virtual time, and records its history."""

from __future__ import annotations

import threading
from contextlib import asynccontextmanager
from contextvars import Context
from math import inf
from unittest.mock import patch

import trio
from trio.testing import MockClock

from chronosdb.client import Event, Overloaded, connect
from chronosdb.client.runtime.seams import Seams
from chronosdb.client.sync.bridge import Bridge
from chronosdb.testing.network import AnyioStream
from tests.handlers.history import History
from tests.handlers.processes import DelayedStream, WorkerProcess
from tests.support.in_cluster import cluster
from tests.support.in_process import broker

_DRAIN_S = 400


class World:
    """Has a method for each kind of step."""

    def __init__(self, program, nursery, machines, open_stream):
        self.program = program
        self.history = History()
        self.jobs = {}
        self.addresses = ",".join(f"n{number + 1}:9000" for number in range(program.nodes))
        #: Set by a handler's thread when it has reported its result to the event loop.
        self.thread_left = threading.Event()
        self._nursery = nursery
        self._machines = machines
        self._open_stream = open_stream
        self._processes = []
        self._workers = {}

    def start_soon(self, function):
        """Start a task outside of the caller's process, so that it does not freeze with that."""
        Context().run(self._nursery.start_soon, function)

    def seams(self, **more):
        first = self._machines[0]
        return Seams(lambda: first.now_ms, first.random.randbytes, first.random.random, **more)

    async def dial(self, host, port, latency_s=None):
        latency_s = self.program.latency_s if latency_s is None else latency_s
        stream = DelayedStream(await self._open_stream(host, port), latency_s)
        self.start_soon(stream.carry)
        return stream

    def call_at(self, time_s, function):
        async def call():
            await trio.sleep_until(time_s)
            function()

        self.start_soon(call)

    async def run(self):
        options = {"stream_factory": self.dial, "seams": self.seams(), "timeout": 60}
        async with connect(self.addresses, **options) as self.db:
            try:
                await self._begin()
                for name, *arguments in self.program.steps:
                    await getattr(self, name)(*arguments)
                await self._drain()
            finally:
                self._finish()
                for machine in self._machines:
                    if machine.died:
                        await machine.stop()  # Raises its error.

    async def _begin(self):
        program = self.program
        settings = {"ack_timeout_ms": 1000 * program.ack_timeout_s, "backoff_ms": 200}
        await self.db.create_topic("t", program.partitions, max_attempts=20, **settings)
        await self.db.create_topic("urgent")
        await self.db.create_group("t", "g", mode=program.mode)
        if program.limits:
            await self.db.update_group("t", "g", **program.limits)
        if "key_rate" in program.limits:
            self.history.key_rates.append([program.limits["key_rate"], 0, inf])
        for number in range(len(program.workers)):
            await self._start_worker(number)
        await trio.sleep(2)

    async def _drain(self):
        with trio.move_on_after(_DRAIN_S):
            while not any(life.error for life in self.history.lives):
                self.history.lag = (await self.db.group("t", "g")).lag
                if not self.history.lag:
                    break
                await trio.sleep(2)
        await self._await_thaw()
        await trio.sleep(1)

    def _finish(self):
        for process in self._processes:
            process.life.left_s = min(process.life.left_s, trio.current_time())
            process.discard()

    async def _start_worker(self, number):
        process = self._workers[number] = WorkerProcess(self, self.program.workers[number])
        self._processes.append(process)
        self.history.lives.append(process.life)
        self.start_soon(process.run)
        with trio.move_on_after(60):
            await process.joined.wait()

    async def _await_thaw(self):
        while (end_s := self._last_stall_s()) > trio.current_time():  # noqa: ASYNC110
            await trio.sleep_until(end_s + 1)

    def _last_stall_s(self):
        return max((end for life in self.history.lives for _, end in life.stalls), default=0)

    async def wait(self, seconds):
        await trio.sleep(seconds)

    async def publish(self, jobs):
        self.jobs.update((job.name, job) for job in jobs)
        events = [Event(payload=j.name.encode(), message_id=j.name, key=j.key) for j in jobs]
        await self.db.publish_many("t", events)
        self.history.stored_s.update(dict.fromkeys(jobs, trio.current_time()))

    async def publish_urgent(self, count, seconds):
        await self.db.publish_many("urgent", [Event(payload=b"%d" % seconds)] * count)

    async def cancel(self, job):
        called_s = trio.current_time()
        try:
            outcome = (await self.db.cancel("t", job.name, key=job.key, queued=True)).outcome
        except Overloaded:
            outcome = "refused"
        self.history.cancels.append((job, called_s, trio.current_time(), outcome))

    async def set_key_rate(self, rate):
        self.history.key_rates.append([rate, trio.current_time(), inf])
        await self.db.update_group("t", "g", key_rate=rate)
        self.history.key_rates[-2][2] = trio.current_time()

    async def freeze(self, number, seconds):
        self._workers[number].stall(seconds)
        await trio.sleep(0.05)  # Later steps must not reach the tasks that still run one more step.

    async def kill(self, number):
        self._workers[number].kill()
        await self._start_worker(number)

    async def deploy(self, number):
        self._workers[number].stop()
        await self._start_worker(number)

    async def restart(self, number):
        """Stop a node in order, and start it again."""
        await self._await_thaw()
        began_s = trio.current_time()
        await self._machines[number].restart()
        await trio.sleep(1 if self.program.nodes == 1 else 8)
        self.history.restarts.append((began_s, trio.current_time()))


@asynccontextmanager
async def _machines(program, clock):
    """Yield the nodes, and a function that connects to one."""
    if program.nodes == 1:
        async with broker(clock, seed=program.seed) as node:
            yield [node], node.network.dial
        return
    async with cluster(clock, seed=program.seed) as nodes:

        async def open_stream(host, port):
            return AnyioStream(await nodes.hosts.at("client").open_stream(host, port))

        yield list(nodes.nodes.values()), open_stream


def run(program):
    """Run a program, and return its history."""
    clock = MockClock(autojump_threshold=0)
    schedule = Bridge.soon
    world = None

    async def main():
        nonlocal world
        async with _machines(program, clock) as machines, trio.open_nursery() as nursery:
            world = World(program, nursery, *machines)
            await world.run()
            nursery.cancel_scope.cancel()

    def soon(bridge, callback):
        schedule(bridge, callback)
        world.thread_left.set()

    with patch.object(Bridge, "soon", soon):
        trio.run(main, clock=clock)
    return world.history
