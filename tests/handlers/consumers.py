"""The consumers that run in the generator's own process, and can be frozen and killed there."""

from contextlib import suppress
from functools import partial
from itertools import count, cycle
from math import inf
from queue import SimpleQueue

import trio

from chronosdb.client import (
    ChronosError,
    ConnectionLost,
    Delivery,
    NotLeader,
    Overloaded,
    Reject,
    Timeout,
    Worker,
)
from chronosdb.client.sync import SyncDelivery
from tests.handlers.connections import Connections
from tests.handlers.history import Call, Life
from tests.handlers.kafka import BROKEN, KafkaClient
from tests.handlers.programs import WIND_UP_S, name_in
from tests.handlers.threads import THREAD_S, give_turn
from tests.support.stopped_tasks import Process
from tests.support.webhooks import Receiver

#: The topic to which transactions publish.
RECEIPTS = "receipts"
#: The time that writing a batch takes, whatever its size.
BATCH_S = 0.3
#: How often an HTTP worker renews a lease, which is within the manual's two seconds.
RENEW_S = 1.5


class Panic(BaseException):
    """As raised by a Rust extension."""


class InProcess:
    """A consumer that runs until it is stopped or killed. Subclasses implement `consume`."""

    def __init__(self, world, group, plan):
        self.life = Life(group, plan)
        self.joined = trio.Event()
        self._world = world
        self.connections = Connections(world, world.program.latency_s, self.life)
        self._process = Process()
        self._scope = trio.CancelScope()
        self._stalled_until_s = 0.0

    async def run(self):
        with self._process.bearing(), self._scope:
            try:
                while not await self._consume_if_connected():  # noqa: ASYNC110
                    await trio.sleep(1)
            except BaseException as error:  # noqa: BLE001 - the judge reports it
                await trio.lowlevel.checkpoint_if_cancelled()
                self._world.report("consumers_survive", error)
        self._end_calls()

    async def _consume_if_connected(self):
        """Return False if no node answered at the start. A supervisor then tries again."""
        try:
            await self.consume()
        except* ConnectionLost, Timeout:
            if self.joined.is_set():
                raise
        else:
            return True
        return self.life.left_s < inf

    def stop(self):
        self.life.left_s = min(trio.current_time(), self.life.left_s)

    def kill(self):
        self.life.left_s = min(trio.current_time(), self.life.left_s)
        self.life.was_killed = True
        self._stalled_until_s = inf
        self._process.stop()
        self.connections.close()
        self._end_calls()

    def stall(self, seconds):
        now_s = trio.current_time()
        self.life.stalls.append((now_s, now_s + seconds))
        self._stalled_until_s = max(self._stalled_until_s, now_s + seconds)
        self._process.stop()
        self._world.start_soon(self._thaw, now_s + seconds)

    def discard(self):
        self.life.left_s = min(trio.current_time(), self.life.left_s)
        self._scope.cancel()
        self._process.go_on()

    async def _thaw(self, time_s):
        await trio.sleep_until(time_s)
        if time_s >= self._stalled_until_s:
            self._process.go_on()

    def _join(self):
        if not self.joined.is_set():
            self.life.joined_s = trio.current_time()
            self.joined.set()

    def _end_calls(self):
        for call in self._world.history.calls:
            if call.life is self.life and call.end_s == inf:
                call.end_s = trio.current_time()
                call.has_failed = True

    def _begin(self, payload):
        """Log the start of a call. Return it, and whether it is the group's first for its job."""
        job = self._world.job_in(payload)
        call = Call(job, self.life, trio.current_time())
        is_first = (self.life.group.name, job) not in self._world.started
        if job.name in self._world.jobs and not self.life.was_killed:
            self._world.started.add((self.life.group.name, job))
            self._world.history.calls.append(call)
        return call, is_first

    async def _work(self, call, is_first, sleep=trio.sleep):
        """Let a call's time pass. Return its job's `then` if this is the first call."""
        seconds = call.job.seconds
        if not is_first and (seconds >= self.life.plan.timeout_s or call.job.then == "block"):
            seconds = 0.2
        try:
            if seconds:
                await sleep(seconds)
        except trio.Cancelled:
            call.has_failed = call.told_s == inf
            raise
        finally:
            call.end_s = min(call.end_s, trio.current_time())
            call.has_failed |= call.end_s - call.start_s >= self.life.plan.limit_s - 0.001
        then = call.job.then if is_first else ""
        call.has_failed |= then in {"fail", "panic", "reject"}
        return then


class WorkerProcess(InProcess):
    """A real `Worker`, with an `async def` or a `def` handler.

    A `def` handler runs in a real thread, but never at the same time as the event loop. The loop
    waits for the thread to enter the handler, lets the call's time pass, and waits for it to leave.
    """

    def __init__(self, world, group, plan):
        super().__init__(world, group, plan)
        self._entered = SimpleQueue()
        self._worker = None

    async def consume(self):
        plan = self.life.plan
        group = self.life.group
        topic, *side = self._world.program.topics_of(group)
        self._worker = Worker(concurrency=plan.concurrency if side else None)
        handler = self._in_thread if plan.kind == "def" else self._on_loop
        options = {"mode": "ordered"} if group.mode == "ordered" else {}
        self._worker.handler(topic, group=group.name, **plan.options | options)(handler)
        priority = 1 if self._world.program.is_side_urgent else -1
        for name in side:
            options = {"concurrency": plan.concurrency, "priority": priority}
            self._worker.handler(name, group=group.name, **options)(self._on_loop)
        seams = {"wait_for_thread": self._wait_for_thread, "process": self._identity}
        async with self.connections.connect(**seams) as db, trio.open_nursery() as nursery:
            nursery.start_soon(self._note_joining)
            if self.life.left_s == inf:
                await self._worker.run(db, signals=False)
            nursery.cancel_scope.cancel()

    @property
    def pid(self):
        return 1 + self._world.history.lives.index(self.life)

    def stop(self):
        super().stop()
        if self._worker is not None:
            self._worker.stop()

    def _identity(self):
        return "host", self.pid

    async def _note_joining(self):
        while not self._worker.status().ready:  # noqa: ASYNC110 - the status has no event
            await trio.sleep(0.05)
        self._join()

    def _begin(self, payload):
        call, is_first = super()._begin(payload)
        if call.job.then == "block" and is_first:
            self.stall(call.job.seconds)
        if call.job.then == "crash":
            self._world.start_soon(self._crash)
        return call, is_first

    async def _crash(self):
        await trio.sleep(0.01)
        if not self.life.was_killed:
            self.kill()
            await trio.sleep(1)
            await self._world.replace(self)

    async def _on_loop(self, payload: bytes, event: Delivery):
        call, is_first = self._begin(payload)
        call.attempt = event.attempt

        async def sleep(seconds):
            try:
                await trio.sleep(seconds)
            finally:
                if event.stop_requested:
                    with trio.CancelScope(shield=True):
                        await _wind_up(call)

        try:
            if error := _ERRORS.get(await self._work(call, is_first, sleep)):
                raise error("as asked")
        finally:
            if call.job.then == "transact" and call.told_s < inf:
                with trio.move_on_after(1, shield=True), suppress(ChronosError):
                    await self._commit(call, event)
        if call.job.then == "transact" and call.told_s == inf:
            call.has_failed = True
            await self._commit(call, event)
            call.has_failed = False

    async def _commit(self, call, event):
        async with event.transaction() as transaction:
            transaction.publish(RECEIPTS, f"{self.life.group.name} {call.job.name}")
            transaction.set_result(call.job.name)
        call.has_committed = True

    def _in_thread(self, payload: bytes, event: SyncDelivery):
        result = SimpleQueue()
        self._entered.put((payload, event._delivery, result))
        if error := result.get():
            raise error("as asked")

    async def _wait_for_thread(self, returned):
        payload, event, result = self._entered.get(timeout=THREAD_S)

        async def sleep(seconds):
            if await event.wait_for_stop(seconds):
                await _wind_up(call)

        async def work():
            then = ""
            try:
                with self._process.bearing():
                    then = await self._work(call, is_first, sleep)
            finally:
                give_turn(self._world.stage, partial(result.put, _ERRORS.get(then)))

        # A shutdown cancels this task, but not the thread.
        call, is_first = self._begin(payload)
        call.attempt = event.attempt
        self._world.start_soon(work)
        await returned.wait()


async def _wind_up(call):
    call.told_s = trio.current_time()
    await trio.sleep(WIND_UP_S)


_ERRORS = {"fail": RuntimeError, "panic": Panic, "reject": Reject}


class BatchProcess(InProcess):
    """Writes its events somewhere in batches, with `consume`."""

    _events = None

    async def consume(self):
        group = self.life.group
        options = {"group": group.name, "mode": group.mode, **self.life.plan.options}
        async with (
            self.connections.connect() as db,
            db.consume(self._world.program.topic, **options) as self._events,
        ):
            self._join()
            if self.life.left_s < inf:
                return
            async for batch in self._events.batches():
                calls = [self._begin(event.payload)[0] for event in batch]
                await trio.sleep(BATCH_S)
                for call in calls:
                    call.end_s = min(call.end_s, trio.current_time())
                with suppress(
                    ConnectionLost, NotLeader, Overloaded, Timeout
                ):  # The client goes on trying.
                    await batch.ack()

    def stop(self):
        super().stop()
        if self._events is not None:
            self._events.close()


class LoopProcess(InProcess):
    """Works on one event at a time in `with event:`. Its leases last only an ack timeout."""

    async def consume(self):
        group = self.life.group
        options = {"group": group.name, "mode": group.mode, "max_runtime": self.life.plan.timeout_s}
        async with (
            self.connections.connect() as db,
            db.consume(self._world.program.topic, **options) as events,
        ):
            self._join()
            async for event in events:
                async with event:
                    await self._work(*self._begin(event.payload))


class PrefetchProcess(InProcess):
    """Reserves several events for each slot before it starts them, as Celery's worker does.

    Unless they are `movable`, it keeps them, as Celery does with a task that waits for its own rate.
    """

    async def consume(self):
        group = self.life.group
        plan = self.life.plan
        options = {"group": group.name, "mode": group.mode, "slots": plan.concurrency}
        options["max_runtime"] = plan.timeout_s
        reserve, reserved = trio.open_memory_channel(3 * plan.concurrency)
        async with (
            self.connections.connect() as db,
            db.consume(self._world.program.topic, reserves=True, **options) as events,
            trio.open_nursery() as nursery,
        ):
            self._join()
            for _ in range(plan.concurrency):
                nursery.start_soon(self._run_slot, reserved)
            while True:
                ready = trio.Event()
                for event in (batch := await events.poll(1, on_ready=ready.set, reserve=True)):
                    if plan.options["movable"]:
                        event.allow_move()
                    await reserve.send(event)
                if not batch:
                    await ready.wait()

    async def _run_slot(self, reserved):
        async for event in reserved:
            if await event.start():
                await self._work(*self._begin(event.payload))
                event.ack_nowait()


class PullProcess(InProcess):
    """Pulls one event at a time over HTTP. It stays with a machine until that fails it."""

    _turn = 0

    async def consume(self):
        self._join()
        if late_s := self.life.plan.options.get("late_s"):
            self.life.joined_s += late_s
            await trio.sleep(late_s)
        while self.life.left_s == inf:
            answer = await self._post("pull", 10, wait="5s")
            for event in answer.get("events", ()):
                await self._handle(event)
            self._turn += bool(answer.get("unreachable"))

    async def _handle(self, event):
        receipts = [event["receipt"]]
        call, is_first = self._begin(event["payload"].encode())
        told = trio.Event()

        async def sleep(seconds):
            with trio.move_on_after(seconds):
                await told.wait()
            if told.is_set():
                await _wind_up(call)

        async with trio.open_nursery() as renewing:
            renewing.start_soon(self._renew, receipts, told)
            then = await self._work(call, is_first, sleep)
            if call.told_s < inf:
                await self._post("release", 2, receipts=receipts, started=True)
            elif then in _ERRORS:
                await self._post("nack", 2, receipts=receipts, dead_letter=then == "reject")
            else:
                await self._post("ack", 2, receipts=receipts)
            renewing.cancel_scope.cancel()

    async def _renew(self, receipts, told):
        lease_s = self._world.program.ack_timeout_s
        for wait_s in cycle((0.5, None)):
            await trio.sleep(min(RENEW_S, lease_s / 3))
            if "stop" in await self._post(
                "extend", 1, receipts=receipts, lease=lease_s, wait=wait_s
            ):
                told.set()

    def _turn_to(self, number):
        """Note which machine relays the requests from now on."""
        relays = self.life.relays
        if relays and relays[-1][0] == number:
            return
        if relays:
            relays[-1][2] = trio.current_time()
        relays.append([number, trio.current_time(), inf])

    async def _post(self, verb, within_s, **fields):
        """Repeat a request until a machine answers it."""
        stage = self._world.stage
        path = f"/topics/{self._world.program.topic}/groups/{self.life.group.name}/{verb}"
        while True:
            turn = self._turn
            number = turn % len(stage.machines)
            machine = stage.machines[number]  # A restore can shorten the list meanwhile.
            self._turn_to(number)
            with trio.move_on_after(within_s) as scope, suppress(OSError):
                await trio.sleep(self._world.program.latency_s)
                response = await machine.post(path, fields)
                # After a freeze, a response can be read past its deadline, and its leases be over.
                if response.status_code < 500 and trio.current_time() < scope.deadline:
                    assert response.status_code in {200, 204, 409}, response.text
                    return response.json() if response.content else {}
            self._turn = turn + 1
            await trio.sleep(0.1)


class WebhookProcess(InProcess):
    """The endpoint of a webhook."""

    async def consume(self):
        receiver = Receiver()
        receiver.respond = self._respond
        self._join()
        await self._world.stage.serve_endpoint(receiver.serve)

    async def _respond(self, request):
        call, is_first = self._begin(request.body)

        async def sleep(seconds):
            """Work, and give up if the node closes the call of a job that was to stop."""
            with trio.move_on_after(seconds):
                await request.closed()
                if self._world.may_be_stopped(call.job):
                    call.told_s = trio.current_time()
                    return
                await trio.sleep_forever()

        then = await self._work(call, is_first, sleep)
        return 500 if then in _ERRORS else 204


class FetchProcess(InProcess):
    """A Kafka consumer without a group. It reads new partitions, and a restored topic, from 0."""

    async def consume(self):
        kafka = KafkaClient(self._world)
        offsets = {}
        restores = []
        self._join()
        for turn in count():
            if restores != (restores := [one[2] for one in self._world.history.restores]):
                offsets = {}
            with suppress(*BROKEN):
                if turn % 4 == 0:
                    await kafka.refresh()
                for partition in range(len(kafka.leaders)):
                    offset = offsets.get(partition, 0)
                    records, offsets[partition] = await kafka.fetch(partition, offset)
                    for record in records:
                        if name_in(record.value):
                            call, _ = self._begin(record.value)
                            call.end_s = call.start_s
            await trio.sleep(1)


IN_PROCESS = {
    "async": WorkerProcess,
    "def": WorkerProcess,
    "batches": BatchProcess,
    "loop": LoopProcess,
    "prefetch": PrefetchProcess,
    "pull": PullProcess,
    "webhook": WebhookProcess,
    "fetch": FetchProcess,
}
