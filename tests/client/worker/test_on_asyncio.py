"""How a worker on asyncio cancels its calls, and keeps them apart (I37).

`tests/contrib/test_handler_twin.py` compares handlers that use real libraries with plain tasks.
"""

import asyncio
import gc
import math
import threading
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from itertools import count
from weakref import WeakKeyDictionary

import anyio
import anyio.from_thread
import anyio.to_thread
import pytest

from bench.node_process import NodeProcess
from chronosdb.client import Event, Worker, connect
from chronosdb.client.runtime.background import background_tasks
from chronosdb.client.worker import demand

#: The grace period of 0 stands for the end of any.
ENDINGS = ["stop", "timeout", "grace"]
#: A timeout that a test reaches only with `Scene.skip`.
TIMEOUT_S = 8
_numbers = count()


class SkippingLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock can skip ahead, and counts little of a stall of the host."""

    skipped_s = 0.0
    _read_s = math.inf

    def time(self):
        now_s = super().time()
        self.skipped_s -= max(0, now_s - self._read_s - 0.1)
        self._read_s = now_s
        return now_s + self.skipped_s


class Scene:
    """A topic with a worker."""

    def __init__(self, db):
        self.db = db
        self.topic = f"t{next(_numbers)}"
        self.worker = Worker(grace=0)
        self.reports = asyncio.Queue()
        #: A handler sets this once it is where the test wants to end it.
        self.ready = asyncio.Event()
        self.run = None

    @asynccontextmanager
    async def handling(self, handler, events=1, **options):
        await self.db.create_topic(self.topic, backoff_ms=1)
        ids = [f"e{number}" for number in range(events)]
        await self.db.publish_many(self.topic, [Event(payload=b"", message_id=one) for one in ids])
        self.worker.handler(self.topic, group="g", timeout=TIMEOUT_S, **options)(handler)
        run = self.worker.run(self.db, signals=False, on_call=self.reports.put_nowait)
        self.run = asyncio.create_task(run)
        try:
            yield
        finally:
            self.worker.stop()
            await asyncio.wait([self.run])

    async def end(self, how):
        await self.ready.wait()
        if how == "stop":
            await self.db.cancel(self.topic, "e0", running=True)
        elif how == "timeout":
            self.skip(TIMEOUT_S)
        else:
            self.worker.stop()

    def skip(self, seconds):
        asyncio.get_running_loop().skipped_s += seconds

    async def wait(self):
        self.ready.set()
        await asyncio.sleep(3600)

    async def outcomes(self, number):
        return [(await self.reports.get()).outcome for _ in range(number)]

    async def state(self):
        return (await self.db.story(self.topic, "e0")).of("g").state


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with NodeProcess(tmp_path_factory.mktemp("server")) as node:
        yield node.address


@pytest.fixture
def scene(server):
    """The node's address, which `on_asyncio` replaces with a `Scene`."""
    return server


async def _read_the_clock():
    """Keep idle time from passing for a stall."""
    while True:  # noqa: ASYNC110
        await asyncio.sleep(0.05)


def on_asyncio(test):
    async def main(scene, **arguments):
        async with (
            asyncio.timeout(60),
            connect(scene, timeout=60) as db,
            background_tasks() as tasks,
        ):
            tasks.start_soon(_read_the_clock)
            await test(Scene(db), **arguments)

    def run(**arguments):
        with asyncio.Runner(loop_factory=SkippingLoop) as runner:
            runner.run(main(**arguments))

    return wraps(test)(run)


async def rounds(number=20):
    for _ in range(number):
        await asyncio.sleep(0)


@pytest.mark.long
@pytest.mark.parametrize("how", ENDINGS)
@on_asyncio
async def test_a_call_is_cancelled_once(scene, how, caplog):
    requests = asyncio.Queue()

    async def handle():
        try:
            await scene.wait()
        finally:
            await rounds()
            requests.put_nowait(asyncio.current_task().cancelling())

    async with scene.handling(handle):
        await scene.end(how)
        assert await requests.get() == 1
    assert "cut short" not in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("how", ENDINGS)
@on_asyncio
async def test_a_cleanup_is_cut_short_after_three_seconds(scene, how, caplog):
    caught_s = asyncio.Queue()
    now = asyncio.get_running_loop().time

    async def handle(event):
        for _ in range(3 if event.attempt == 1 else 0):
            with suppress(asyncio.CancelledError):
                await scene.wait()
            caught_s.put_nowait(now())
        await asyncio.sleep(0)

    async with scene.handling(handle):
        await scene.end(how)
        first_s = await caught_s.get()
        scene.skip(2.9)
        assert await caught_s.get() - first_s > 2.9
        await caught_s.get()
    assert (
        "handle: event 'e0' was cancelled, and its cleanup was cut short after 3 s" in caplog.text
    )


@pytest.mark.parametrize("how", ENDINGS)
@on_asyncio
async def test_a_long_shielded_cleanup_is_not_reported_as_cut_short(scene, how, caplog):
    is_clean = asyncio.Event()

    async def handle(event):
        if event.attempt > 1:
            return
        try:
            await scene.wait()
        finally:
            with anyio.CancelScope(shield=True):
                await rounds()
                scene.skip(4)
                await rounds()
            is_clean.set()

    async with scene.handling(handle):
        await scene.end(how)
        await is_clean.wait()
    assert "cut short" not in caplog.text


@on_asyncio
async def test_a_timeout_is_a_failure_also_if_a_shutdown_meets_its_cleanup(scene):
    async def handle():
        try:
            await scene.wait()
        finally:
            scene.worker.stop()
            await rounds()

    async with scene.handling(handle):
        await scene.end("timeout")
        await scene.run
    assert await scene.outcomes(1) == ["timeout"]
    [failure] = (await scene.db.story(scene.topic, "e0")).of("g").failures
    assert "TimeoutError" in failure.reason


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("how", ENDINGS)
@on_asyncio
async def test_a_shield_protects_and_the_call_cleans_up_after_it(scene, how, has_middleware):
    steps = asyncio.Queue()
    is_done = asyncio.Event()

    async def handle():
        try:
            with anyio.CancelScope(shield=True):
                scene.ready.set()
                await is_done.wait()
                with anyio.move_on_after(0):
                    await asyncio.sleep(3600)
                await rounds()
                steps.put_nowait("protected")
            await asyncio.sleep(0)
            steps.put_nowait("went on")
        finally:
            await rounds()
            steps.put_nowait("cleaned up")

    async def pass_through(_job, call_next):
        await call_next()

    if has_middleware:
        scene.worker.middleware(pass_through)
    async with scene.handling(handle):
        await scene.end(how)
        await _until_cancel_is_called(scene.worker)
        scene.skip(4)  # The time to clean up has not begun yet.
        await rounds()
        is_done.set()
        assert await steps.get() == "protected"
        assert await steps.get() == "cleaned up"


async def _until_cancel_is_called(worker):
    [consumer] = worker._supervisors[0]._consumers
    [slot] = consumer._running
    while not any(scope.cancel_called for scope in (slot._call, *slot._handler_scopes)):  # noqa: ASYNC110
        await asyncio.sleep(0.001)


@on_asyncio
async def test_a_thread_of_anyio_sees_the_cancellation(scene):
    loop = asyncio.get_running_loop()

    def work():
        loop.call_soon_threadsafe(scene.ready.set)
        while not threading.Event().wait(0.001):
            anyio.from_thread.check_cancelled()

    async def handle():
        await anyio.to_thread.run_sync(work)

    async with scene.handling(handle):
        await scene.end("stop")
        assert await scene.outcomes(1) == ["stopped"]


@pytest.mark.parametrize(
    ("cleanup", "outcome"), [("none", "ok"), ("shielded", "ok"), ("plain", "timeout")]
)
@on_asyncio
async def test_a_swallowed_timeout_ends_as_on_trio(scene, cleanup, outcome):
    async def handle():
        with suppress(asyncio.CancelledError):
            await scene.wait()
        with anyio.CancelScope(shield=cleanup == "shielded"):
            await rounds(0 if cleanup == "none" else 2)

    async with scene.handling(handle):
        await scene.end("timeout")
        assert await scene.outcomes(1) == [outcome]


#: What becomes of a call after a timeout, a stop and a shutdown.
FATES = {
    "returns": ("acked", "stopped", "acked"),
    "catches": ("acked", "stopped", "acked"),
    "waits": ("failed", "stopped", "released"),
    "raises": ("failed", "stopped", "released"),
    "is cancelled": ("failed", "stopped", "released"),
    "is cut short": ("failed", "stopped", "released"),
}


async def _fate(scene):
    # A story shows only what is on disk, and a worker without a grace period does not wait for that.
    await scene.db.publish(scene.topic, b"", after="1h")
    story = (await scene.db.story(scene.topic, "e0")).of("g")
    if story.state in {"acked", "stopped"}:
        return story.state
    return "failed" if story.failures else "released"


async def _end_by(scene, ending):
    if ending == "returns":
        with anyio.CancelScope(shield=True):
            scene.ready.set()
            await _until_cancel_is_called(scene.worker)
        return
    try:
        await scene.wait()
    except asyncio.CancelledError:
        if ending == "raises":
            raise ValueError from None
        if ending == "is cancelled":
            raise
    await rounds(ending == "waits")
    if ending == "is cut short":
        scene.skip(3)
        with suppress(asyncio.CancelledError):
            await scene.wait()


async def _fate_after(scene, how, body):
    async def handle(event):
        await (body() if event.attempt == 1 else scene.wait())

    async with scene.handling(handle):
        if how:
            await scene.end(how)
        await scene.outcomes(how != "grace")
        await scene.state()  # The nack is sent after the report.
    return await _fate(scene)


@pytest.mark.parametrize("has_middleware", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(("column", "how"), list(enumerate(["timeout", "stop", "grace"])))
@pytest.mark.parametrize("ending", FATES)
@on_asyncio
async def test_cause_and_ending_decide_the_outcome(scene, ending, column, how, has_middleware):
    async def pass_through(_job, call_next):
        await call_next()

    if has_middleware:
        scene.worker.middleware(pass_through)
    assert await _fate_after(scene, how, lambda: _end_by(scene, ending)) == FATES[ending][column]


@pytest.mark.parametrize("ending", ["catches", "waits", "raises", "is cancelled"])
@on_asyncio
async def test_without_a_cause_only_an_exception_fails_a_call(scene, ending):
    async def body():
        asyncio.current_task().cancel()
        await _end_by(scene, ending)

    fate = "acked" if ending in {"catches", "waits"} else "failed"
    assert await _fate_after(scene, None, body) == fate


@pytest.mark.parametrize(("is_shielded", "fate"), [(False, "failed"), (True, "acked")])
@on_asyncio
async def test_a_call_that_loses_a_subtask_is_not_acked(scene, is_shielded, fate):
    async def body():
        with anyio.CancelScope(shield=is_shielded):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(_until_cancel_is_called, scene.worker)
                with anyio.CancelScope(shield=True):
                    await _end_by(scene, "returns")
                    await asyncio.sleep(0.005)

    assert await _fate_after(scene, "timeout", body) == fate


@on_asyncio
async def test_a_stop_kills_the_process_of_anyio_and_lets_the_cleanup_run_one(scene, tmp_path):
    outputs = []
    marker = tmp_path / "started"

    async def handle():
        try:
            await anyio.run_process(["sh", "-c", 'touch "$0"; exec sleep 60', marker])
        finally:
            outputs.append((await anyio.run_process(["echo", "clean"])).stdout)

    async with scene.handling(handle):
        while not marker.exists():  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        scene.ready.set()
        await scene.end("stop")
        await scene.outcomes(1)
    assert outputs == [b"clean\n"]


@on_asyncio
async def test_a_cleanup_that_forgets_to_raise_does_not_ack_at_a_shutdown(scene):
    async def handle():
        try:
            await scene.wait()
        except asyncio.CancelledError:
            await rounds()

    async with scene.handling(handle):
        await scene.end("grace")
    assert await scene.state() != "acked"


@pytest.mark.parametrize("how", ["stop", "timeout"])
@on_asyncio
async def test_a_call_keeps_its_key_and_its_lease_while_it_cleans_up(scene, how):
    states = asyncio.Queue()

    async def handle():
        try:
            await scene.wait()
        finally:
            states.put_nowait(await scene.state())

    async with scene.handling(handle, concurrency=2):
        await scene.end(how)
        assert await states.get() == "running"


@on_asyncio
async def test_a_handler_and_its_middleware_each_have_their_time_after_a_timeout(scene):
    steps = asyncio.Queue()

    async def take_two_seconds(name):
        scene.skip(2)
        await rounds()
        steps.put_nowait((name, asyncio.current_task()))

    @scene.worker.middleware
    async def report(_job, call_next):
        try:
            await call_next()
        except TimeoutError:
            await take_two_seconds(f"middleware {asyncio.current_task().cancelling()}")

    async def handle():
        try:
            await scene.wait()
        finally:
            await take_two_seconds("handler")

    async with scene.handling(handle):
        await scene.end("timeout")
        assert await scene.outcomes(1) == ["timeout"]
        first, task = await steps.get()
        second, same_task = await steps.get()
    assert [first, second] == ["handler", "middleware 0"]
    assert task is same_task


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("order", [("timeout", "grace"), ("grace", "timeout"), ("stop", "grace")])
@on_asyncio
async def test_a_second_cause_does_not_interrupt_the_cleanup(scene, order, has_middleware):
    requests = asyncio.Queue()

    async def handle():
        if order[1] == "timeout":
            scene.skip(TIMEOUT_S - 2)
        try:
            await scene.wait()
        finally:
            scene.skip(2) if order[1] == "timeout" else scene.worker.stop()
            await rounds()
            requests.put_nowait(asyncio.current_task().cancelling())

    async def pass_through(_job, call_next):
        await call_next()

    if has_middleware:
        scene.worker.middleware(pass_through)
    async with scene.handling(handle):
        await scene.end(order[0])
        assert await requests.get() == 1


@pytest.mark.parametrize("when", ["at once", "while it waits"])
@on_asyncio
async def test_cancelling_the_task_of_a_call_affects_no_other(scene, when):
    tasks = []

    async def handle():
        tasks.append(task := asyncio.current_task())
        if len(tasks) > 1:
            tasks[0].cancel()
            await rounds()
        elif when == "at once":
            task.cancel()
            await asyncio.sleep(3600)
        else:
            asyncio.get_running_loop().call_soon(task.cancel)
            await asyncio.sleep(3600)

    async with scene.handling(handle, events=2):
        assert await scene.outcomes(3) == ["error", "ok", "ok"]
        assert tasks[0].done()
        assert not scene.run.done()


@on_asyncio
async def test_cancelling_the_task_of_a_finished_call_does_nothing(scene):
    tasks = []

    async def handle():
        tasks.append(asyncio.current_task())
        if len(tasks) > 1:
            tasks[0].cancel()
            await rounds()

    async with scene.handling(handle, events=2):
        assert await scene.outcomes(2) == ["ok", "ok"]


@on_asyncio
async def test_a_cancellation_that_a_call_leaves_pending_reaches_no_other(scene):
    calls = count()

    async def handle():
        if next(calls) % 2:
            await asyncio.sleep(0)
        else:
            asyncio.current_task().cancel()

    # With so many events, a call can follow another in the same round of the event loop.
    async with scene.handling(handle, events=100):
        assert await scene.outcomes(100) == ["ok"] * 100


@pytest.mark.parametrize("how", ["stop", "timeout"])
@on_asyncio
async def test_state_that_is_kept_by_the_task_goes_with_each_call(scene, how, caplog):
    """As in `async_scoped_session`, which a failed call leaves with uncommitted rows."""
    caplog.set_level("CRITICAL", "chronosdb.worker")  # A kept traceback would keep its task.
    sessions = WeakKeyDictionary()
    found = []

    async def handle():
        found.append(sessions.get(asyncio.current_task()))
        sessions[asyncio.current_task()] = "uncommitted"
        if len(found) == 1:
            await scene.wait()
        if len(found) == 2:
            raise ValueError

    async with scene.handling(handle, events=3):
        await scene.end(how)
        await scene.outcomes(4)
    assert set(found) == {None}
    gc.collect()
    assert not sessions


@pytest.mark.parametrize("how", ENDINGS)
@on_asyncio
async def test_a_later_call_of_a_slot_is_cancelled_with_its_subtasks(scene, how):
    """Its task has taken the cancel scopes over from that of the call before."""
    cancelled = asyncio.Queue()

    async def wait(name):
        try:
            await scene.wait()
        finally:
            cancelled.put_nowait(name)

    async def handle(event):
        if event.attempt == 1:
            raise ValueError
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(wait, "subtask")
            await wait("call")

    async with scene.handling(handle):
        await scene.end(how)
        assert {await cancelled.get(), await cancelled.get()} == {"call", "subtask"}


@on_asyncio
async def test_a_def_call_is_given_up_when_its_extra_time_ends(scene, monkeypatch, caplog):
    """That time is no multiple of the timeout, and the lease ends soon after it."""
    monkeypatch.setattr("chronosdb.client.worker.handler.OVERDUE_S", TIMEOUT_S + 1)
    started = threading.Event()
    unblock = threading.Event()

    def handle():
        started.set()
        unblock.wait(60)

    async with scene.handling(handle):
        await asyncio.to_thread(started.wait)
        scene.skip(TIMEOUT_S)
        while "cannot be interrupted" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0)
        scene.skip(TIMEOUT_S + 1)
        report = await scene.reports.get()
        unblock.set()
    assert report.outcome == "timeout"
    assert report.duration_s < 2.5 * TIMEOUT_S


@on_asyncio
async def test_cancelling_a_call_at_once_reaches_the_task_that_it_awaits(scene):
    children = []

    async def handle():
        if not children:
            children.append(asyncio.create_task(asyncio.sleep(3600)))
            asyncio.current_task().cancel()
            await children[0]

    async with scene.handling(handle):
        assert await scene.outcomes(2) == ["error", "ok"]
    assert children[0].cancelled()


@on_asyncio
async def test_calls_can_begin_by_awaiting_the_same_future(scene):
    shared = asyncio.get_running_loop().create_future()
    starts = count(1)

    async def handle():
        if next(starts) == 4:
            shared.set_result(None)
        await shared

    async with scene.handling(handle, events=4, concurrency=4):
        assert await scene.outcomes(4) == ["ok"] * 4


@on_asyncio
async def test_a_failed_task_group_does_not_leave_the_next_call_cancelling(scene):
    found = []

    async def fail():
        raise ValueError

    async def handle():
        found.append(asyncio.current_task().cancelling())
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(fail())

    async with scene.handling(handle, events=3):
        assert await scene.outcomes(3) == ["ok"] * 3
    assert found == [0] * 3


@pytest.mark.parametrize("waits", [False, True])
@on_asyncio
async def test_nothing_that_a_call_leaves_on_its_task_reaches_the_next(scene, waits):
    tenant = ContextVar("tenant", default=None)
    found = []
    finished = asyncio.Queue()

    async def handle():
        task = asyncio.current_task()
        found.append((task.get_name() == "export", tenant.get()))
        task.set_name("export")
        task.add_done_callback(finished.put_nowait)
        tenant.set("acme")
        await rounds(waits)

    async with scene.handling(handle, events=3):
        assert await scene.outcomes(3) == ["ok"] * 3
        assert found == [(False, None)] * 3
        assert len({await finished.get() for _ in range(3)}) == 3


@on_asyncio
async def test_a_new_task_keeps_the_priority_of_its_handler(scene, monkeypatch):
    monkeypatch.setattr(demand, "_TICK_S", 60)  # A slow host must not make this a long job.
    scene.worker = Worker(concurrency=1)
    await scene.db.create_topic(other := f"{scene.topic}-other")
    starts = []

    @scene.worker.handler(other, group="g")
    async def handle_other():
        starts.append("other")

    async def handle():
        starts.append("urgent")
        if len(starts) == 1:
            await scene.db.publish(other, b"")
            subscriptions = [one.subscription for one in scene.worker._supervisors[0]._members]
            while not all(one._inbox.credits.buffered for one in subscriptions):  # noqa: ASYNC110
                await asyncio.sleep(0.001)

    async with scene.handling(handle, events=2, priority=1):
        await scene.outcomes(3)
    assert starts == ["urgent", "urgent", "other"]


@on_asyncio
async def test_system_exit_fails_only_its_call(scene):
    async def handle(event):
        await asyncio.sleep(0)
        if event.attempt == 1:
            raise SystemExit

    async with scene.handling(handle):
        assert await scene.outcomes(2) == ["error", "ok"]


@on_asyncio
async def test_a_worker_whose_own_task_is_cancelled_does_not_return_as_if_stopped(scene):
    async with scene.handling(scene.wait):
        await scene.ready.wait()
        [consumer] = scene.worker._supervisors[0]._consumers
        [slot] = consumer._running
        slot._parent.cancel()
        with pytest.raises(RuntimeError, match="other code cancelled one of its tasks"):
            await scene.run


def test_the_application_cleans_up_after_ctrl_c_in_a_call(server):
    steps = []

    async def handle():
        await asyncio.sleep(0)
        raise KeyboardInterrupt

    async def main():
        async with connect(server, timeout=60) as db:
            await db.create_topic(topic := f"t{next(_numbers)}")
            await db.publish(topic, b"")
            (worker := Worker()).handler(topic, group="g")(handle)
            try:
                await worker.run(db, signals=False)
            finally:
                await rounds()
                steps.append("cleaned up")

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
    assert steps == ["cleaned up"]


@pytest.mark.long
def test_a_call_cleans_up_when_asyncio_cancels_all_tasks(server):
    requests = []

    async def work(ready):
        async def handle():
            try:
                ready.set()
                await asyncio.sleep(3600)
            finally:
                await rounds()
                requests.append(asyncio.current_task().cancelling())

        async with connect(server, timeout=60) as db:
            await db.create_topic(topic := f"t{next(_numbers)}")
            await db.publish(topic, b"")
            (worker := Worker()).handler(topic, group="g")(handle)
            await worker.run(db, signals=False)

    async def main():
        task = asyncio.create_task(work(ready := asyncio.Event()))
        await ready.wait()
        return task

    assert asyncio.run(main()).cancelled()
    assert requests == [1]
