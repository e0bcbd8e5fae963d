"""Makes the calls on the jobs of a typed task, and compares them. They have a topic of their own.

The task's group and its hook's are paused, except in the steps that start jobs or hooks.
"""

from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass

import trio

from chronosdb.client import Conflict
from tests.spec import job_audit
from tests.spec.audit import eventually, expect
from tests.spec.job_model import DELAY, MAX_ATTEMPTS, RETENTION, JobModel
from tests.spec.job_worker import GROUP, TOPIC, Application
from tests.spec.world import GRACE_S, HOUR_MS, RECONNECT_S

LETTERS = f"{TOPIC}.dlq"
#: By the first letter of an id.
KEYS = {"a": None, "b": "bob", "c": "eve"}
_MAX_PARTITIONS = 8
_REUSE = {None: {}, "replace": {"replace": True}, "keep": {"if_pending": "keep"}}
#: The longest pause of the relay, which carries a transaction's jobs to their topic.
_RELAY_S = 1.1


@dataclass
class _Waiter:
    """A caller that waits for a job's next ending."""

    ending: tuple | None = None


class Jobs:
    def __init__(self, world, nursery):
        self.model = JobModel()
        #: The attempts that have begun and were not told to end, each with its job.
        self.attempts = []
        self._world = world
        self._nursery = nursery
        self._app = None
        self._closing = trio.Event()
        self._handles = {}
        self._offsets = {}
        self._waiters = {}
        self._waiting = None
        #: The jobs that ran during the last split. The next one would wait for them.
        self._lent = set()

    async def step(self, verb, **arguments):
        if self._app is None:
            await self._begin()
        await getattr(self, f"_{verb}")(**arguments)
        await self.audit()

    async def _begin(self):
        db = self._world.db
        kept_ms = round(RETENTION * HOUR_MS)
        settings = {"retention_ms": kept_ms, "dedup_window_ms": kept_ms}
        await db.create_topic(TOPIC, max_attempts=MAX_ATTEMPTS, **settings)
        await db.create_topic(LETTERS)
        for topic in (TOPIC, LETTERS):
            await db.create_group(topic, GROUP, mode="shared")
            await db.pause_group(topic, GROUP)
        self._app = Application()
        await self._nursery.start(self._stay_connected)

    async def _stay_connected(self, task_status):
        async with (
            self._app.tasks.running(self._world.db, worker=False),
            trio.open_nursery() as self._waiting,
        ):
            task_status.started()
            await self._closing.wait()
            self._waiting.cancel_scope.cancel()

    # ---- between the steps -------------------------------------------------------------------

    async def audit(self):
        if self._app is not None:
            await trio.sleep(0.3)  # For acks that nobody awaits.
            await eventually(self._compare)

    async def _compare(self):
        model = self.model
        for job, handles in self._handles.items():
            for handle in handles:
                await job_audit.handle(model, job, handle)
        for job in {job.id: job for job in model.jobs}.values():
            if not model.may_be_gone(job):
                newest = self._app.task.job(job.id, key=KEYS[job.id[0]])
                found = await job_audit.status_of(newest)
                expect("newest job of an id", found, (job.state, job.result))
        for job, waiter in list(self._waiters.items()):
            expect("waiter", waiter.ending, (job.state, job.result) if job.has_ended else None)
            if job.has_ended:
                del self._waiters[job]
        await job_audit.listings(self._world, model)
        expect("start in a paused group", self._app.started + self._app.hooked, [])

    async def after_restart(self):
        if self._app is not None:
            await trio.sleep(GRACE_S + 0.1)  # Until then, a waiting job may count as started.
            await self.audit()

    async def leave(self):
        """End the attempts and stop the workers, as every subscriber does before a jump."""
        if self._app is not None:
            while self.attempts:
                await self.step("finish", index=0, how="succeed")
            await self._app.stop_workers()

    async def advance(self, hours):
        self.model.advance(hours)
        if self._app is not None:
            await self._world.age(TOPIC)
            await self.audit()

    async def end(self):
        """Check that every job runs to its end, and that the hook sees every failure."""
        if self._app is not None:
            await self.step("start")
            await self.step("call_hooks")
            await self.leave()
            self._closing.set()

    # ---- callers -----------------------------------------------------------------------------

    async def _send(self, via, name, number, reuse=None, is_delayed=False):
        model = self.model
        delay = {"after": DELAY * 3600} if is_delayed else {}
        sender = self._app.task.using(message_id=name, key=KEYS[name[0]], **_REUSE[reuse], **delay)
        allowed = model.answers_to_send(name, number, reuse)
        if len(allowed) > 1 and (via == "transaction" or reuse):
            return  # Its answer would not tell which of them it was.
        try:
            handle = await (self._send_in(sender, number) if via != "send" else sender.send(number))
        except Conflict:
            expect("send", "conflict", allowed)
            return
        earlier = next((one for one in allowed if not isinstance(one, str)), "an earlier job")
        is_duplicate = handle.duplicate if via == "send" else "stored" not in allowed
        expect("send", earlier if is_duplicate else "stored", allowed)
        if is_duplicate:
            self._handles[earlier] = [self._handles[earlier][0], handle]
        else:
            job = model.store(name, number, reuse, is_delayed=is_delayed)
            self._handles[job] = [handle]
            self._await_end(job)

    async def _send_in(self, sender, number):
        async with self._world.db.transaction() as transaction:
            handle = sender.send_in(transaction, number)
        await trio.sleep(_RELAY_S)
        try:
            await job_audit.status_of(handle)
        except Conflict:
            self.model.undelivered.append(number)
            raise
        return handle

    def _await_end(self, job):
        waiter = self._waiters[job] = _Waiter()

        async def wait():
            waiter.ending = await job_audit.ending_of(self._handles[job][0])

        self._waiting.start_soon(wait)

    async def _cancel(self, index, running):
        if jobs := self.model.jobs:
            job = jobs[index % len(jobs)]
            found = await self._handles[job][-1].cancel(running=running)
            expect(
                f"cancel of a job that is {job.state}",
                found,
                self.model.cancel(job, running=running),
            )

    # ---- workers -----------------------------------------------------------------------------

    @asynccontextmanager
    async def _resumed(self, topic):
        if all(proxy.is_down for proxy in self._app.proxies):
            site = self._world.cluster or self._world.machines[0]
            await self._app.add_worker(site, self._nursery)
        await self._world.db.resume_group(topic, GROUP)
        yield
        await self._world.db.pause_group(topic, GROUP)

    async def _start(self):
        """Let the worker start all jobs that are due."""
        # A worker that still runs a job would take its next attempt for that call.
        for job, attempt in list(self.attempts):
            if job.state == "retrying":
                await self._finish(self.attempts.index((job, attempt)), "fail")
        started = self._app.started
        due = self.model.start()

        async def compare():
            await trio.sleep(0.5)
            found = sorted((one.argument, one.number) for one in started)
            expect("attempts", found, sorted((job.number, job.attempt) for job in due))

        async with self._resumed(TOPIC):
            await eventually(compare)
        # Of two jobs with the same argument and attempt, the older has the lower offset.
        started.sort(key=lambda one: (one.argument, one.number, one.offset))
        due.sort(key=lambda job: (job.number, job.attempt))
        for attempt, job in zip(started, due, strict=True):
            expect("offset of a job", attempt.offset, self._offsets.setdefault(job, attempt.offset))
            self.attempts.append((job, attempt))
        started.clear()

    async def _finish(self, index, how, is_disk_full=False):
        if self.attempts:
            job, attempt = self.attempts.pop(index % len(self.attempts))
            self.model.finish(job, attempt.number, how)
            async with self._world.full_disks() if is_disk_full else nullcontext():
                attempt.end(how)
                await trio.sleep(0.3)
                await eventually(job_audit.handle, self.model, job, self._handles[job][0])

    async def _lose_leases(self):
        """Cut the workers off until a new one has started their jobs again."""
        running = self.model.in_state("running")
        if running and not any(job.has_lost_lease for job in running):
            async with AsyncExitStack() as stack:
                for proxy in self._app.proxies:
                    await stack.enter_async_context(proxy.down())
                await trio.sleep(RECONNECT_S + 1)
                self.model.lose_leases()
                await self._start()
            await trio.sleep(6)  # They wait between their attempts to connect.

    async def _call_hooks(self):
        hooked = self._app.hooked
        least, most = ([job.number for job in some] for some in self.model.call_hooks())

        async def compare():
            await trio.sleep(1)
            job_audit.expect_between("hook", hooked, least, most)

        async with self._resumed(LETTERS):
            await eventually(compare)
        hooked.clear()

    # ---- operators ---------------------------------------------------------------------------

    async def _resolve(self, action, name):
        """Purge an id's failed jobs, or run the newest again. No other group may get it."""
        model = self.model
        db = self._world.db
        failed = [job for job in model.named(name) if job.state == "failed"]
        if not failed or any(map(model.may_be_gone, failed)):
            return
        newest = model.named(name)[-1]
        if action != "purge" and model.may_be_gone(newest):
            return
        await db.create_group(TOPIC, "other", mode="shared", start="latest")
        if action == "rerun":
            await self._rerun_over_http(name)
        else:
            count = len(failed) if action == "purge" else failed.count(newest)
            expect(action, await getattr(db.dlq, action)(TOPIC, ids=[name], group=GROUP), count)
        async with db.consume(TOPIC, group="other", mode="shared") as events:
            expect("delivery to another group", await events.receive(0.5), None)
        await db.delete_group(TOPIC, "other")
        for job in failed:
            if action == "purge":
                model.purge(job)
            elif job is not newest:
                model.supersede(job)
            else:
                model.rerun(job)
                self._await_end(job)

    async def _rerun_over_http(self, name):
        listed = [
            one.event async for one in self._world.db.group_events(TOPIC, GROUP, status="failed")
        ]
        for event in (one for one in listed if one.message_id == name):
            place = {"message_id": name, "partition": event.partition, "offset": event.offset}
            await self._world.api().post(f"/topics/{TOPIC}/rerun", **place)

    async def _split(self):
        db = self._world.db
        count = 2 * (await db.topic(TOPIC)).partitions
        running = [job for job, _ in self.attempts]
        if count <= _MAX_PARTITIONS and self._lent.isdisjoint(running):
            await self._world.revive()
            await db.split_topic(TOPIC, count)
            await trio.sleep(GRACE_S + 0.1)
            self._lent = set(running)
