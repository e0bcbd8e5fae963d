"""A real `Worker` as a process that can be frozen and killed, with a log of its calls."""

from __future__ import annotations

import threading
from contextlib import suppress
from math import inf
from queue import SimpleQueue

import anyio.abc
import trio

from chronosdb.client import Worker, connect
from tests.handlers.history import Call, Life
from tests.support.stopped_tasks import Process

#: A thread that does not reach its next stop within this many real seconds has hung.
_THREAD_S = 60


class Panic(BaseException):
    """As raised by a Rust extension."""


class DelayedStream(anyio.abc.ByteStream):
    """A connection whose sent bytes arrive later, whatever becomes of the sender meanwhile."""

    def __init__(self, stream, latency_s):
        self._stream = stream
        self._latency_s = latency_s
        self.sent_s = []
        self._sender, self._in_transit = trio.open_memory_channel(inf)

    async def carry(self):
        with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
            async for arrival_s, data in self._in_transit:
                await trio.sleep_until(arrival_s)
                await self._stream.send(data)
        await self._stream.aclose()

    async def send(self, item):
        await trio.lowlevel.checkpoint()
        self.sent_s.append(trio.current_time())
        with suppress(trio.ClosedResourceError):
            self._sender.send_nowait((trio.current_time() + self._latency_s, item))

    async def receive(self, max_bytes=65536):
        return await self._stream.receive(max_bytes)

    async def send_eof(self):
        self.close()

    async def aclose(self):
        self.close()

    def close(self):
        self._sender.close()


class WorkerProcess:
    """Runs a worker until it is stopped or killed.

    A `def` handler runs in a real thread, but never at the same time as the event loop. The loop
    waits for the thread to enter the handler, lets the call's time pass, and waits for it to leave.
    """

    def __init__(self, world, plan):
        self.life = Life(plan)
        self.joined = trio.Event()
        self._world = world
        self._process = Process()
        self._streams = []
        self._scope = trio.CancelScope()
        self._entered = SimpleQueue()
        self._stalled_until_s = 0.0
        self._worker = Worker(concurrency=plan.concurrency if plan.has_urgent_handler else None)
        handler = self._in_thread if plan.threaded else self._on_loop
        self._worker.handler("t", group="g", **plan.options)(handler)
        if plan.has_urgent_handler:
            options = {"concurrency": plan.concurrency, "priority": 1}
            self._worker.handler("urgent", group="g", **options)(self._urgent)

    async def run(self):
        world = self._world
        seams = world.seams(wait_for_thread=self._wait_for_thread)
        with self._process.bearing(), self._scope:
            try:
                async with (
                    connect(world.addresses, stream_factory=self._dial, seams=seams) as db,
                    trio.open_nursery() as nursery,
                ):
                    nursery.start_soon(self._note_joining)
                    await self._worker.run(db, signals=False)
                    nursery.cancel_scope.cancel()
            except BaseException as error:  # noqa: BLE001 - the judge reports it
                await trio.lowlevel.checkpoint_if_cancelled()
                self.life.error = error

    def stop(self):
        self.life.left_s = trio.current_time()
        self._worker.stop()

    def kill(self):
        now_s = trio.current_time()
        self.life.left_s = min(now_s, self.life.left_s)
        self.life.was_killed = True
        self._stalled_until_s = inf
        self._process.stop()
        for stream in self._streams:
            stream.close()
        for call in self._world.history.calls:
            if call.life is self.life and call.end_s == inf:
                call.end_s = now_s
                call.has_failed = True

    def stall(self, seconds):
        now_s = trio.current_time()
        self.life.stalls.append((now_s, now_s + seconds))
        self._stalled_until_s = max(self._stalled_until_s, now_s + seconds)
        self._process.stop()
        self._world.call_at(now_s + seconds, self._thaw)

    def discard(self):
        self._scope.cancel()
        self._process.go_on()

    def _thaw(self):
        if trio.current_time() >= self._stalled_until_s:
            self._process.go_on()

    async def _note_joining(self):
        while not self._worker.status().ready:  # noqa: ASYNC110 - the status has no event
            await trio.sleep(0.05)
        self.life.joined_s = trio.current_time()
        self.joined.set()

    async def _dial(self, host, port):
        stream = await self._world.dial(host, port, self.life.plan.latency_s)
        stream.sent_s = self.life.sent_s
        self._streams.append(stream)
        return stream

    async def _urgent(self, seconds: str):
        await self._call(None, float(seconds))

    async def _on_loop(self, name: str):
        if error := await self._work(name):
            raise error

    def _in_thread(self, name: str):
        result = SimpleQueue()
        self._entered.put((name, result))
        if error := result.get():
            raise error

    async def _wait_for_thread(self, returned):
        name, result = self._entered.get(timeout=_THREAD_S)

        async def work():
            error = None
            try:
                with self._process.bearing():
                    error = await self._work(name, call=call)
            finally:
                self._world.thread_left = left = threading.Event()
                result.put(error)
                assert left.wait(_THREAD_S)

        # A timeout cancels this task, but not the thread.
        call = self._begin(self._world.jobs[name])
        self._world.start_soon(work)
        await returned.wait()

    def _begin(self, job):
        call = Call(job, self.life, trio.current_time())
        if not self.life.was_killed:
            self._world.history.calls.append(call)
        if job is not None and job.then == "block" and self._is_first(call):
            self.stall(job.seconds)
        return call

    def _is_first(self, call):
        calls = self._world.history.calls
        return next((one for one in calls if one.job is call.job), None) is call

    async def _work(self, name, call=None):
        """Do a job, and return the exception that its handler raises."""
        job = self._world.jobs[name]
        call = call or self._begin(job)
        then = job.then if self._is_first(call) else ""
        await self._call(call, job.seconds if then or job.seconds < 10 else 0.2)
        call.has_failed |= then in {"fail", "panic"}
        return {"fail": RuntimeError("as asked"), "panic": Panic("as asked")}.get(then)

    async def _call(self, call, seconds):
        call = call or self._begin(None)
        try:
            if seconds:
                await trio.sleep(seconds)
        finally:
            call.end_s = min(call.end_s, trio.current_time())
            timeout_s = self.life.plan.options.get("timeout", 300)
            call.has_failed |= call.end_s - call.start_s >= timeout_s - 0.001
