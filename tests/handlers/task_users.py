"""The workers and the callers of a typed task, which write what they see into a `JobLog`."""

from functools import partial
from queue import SimpleQueue

import trio

from chronosdb.client import ChronosError, Conflict, NotFound, Reject
from chronosdb.tasks import JobFailed, Tasks, current_event, transaction
from tests.handlers.consumers import RECEIPTS, WorkerProcess
from tests.handlers.job_log import GONE, Send, Sight, Start
from tests.handlers.outbox import relayed_outbox
from tests.handlers.threads import THREAD_S, call_in_turns, give_turn

MAX_ATTEMPTS = 2
_POLL_S = 1.5
_REUSE = {"": {}, "replace": {"replace": True}, "keep": {"if_pending": "keep"}}


async def _pass_time(log, event, number, seconds, plan):
    """Log a start, and let its time pass. Return what the task must then call."""
    count = sum(one.number == number for one in log.starts)
    log.starts.append(start := Start(number, event.offset, event.attempt, trio.current_time()))
    try:
        await trio.sleep(seconds)
    finally:
        start.end_s = trio.current_time()
    return partial(_finish, start, plan[min(count, len(plan) - 1)], count)


def _finish(start, how, count):
    """Do as the plan says for a start: "fail", "reject", "commit", or else just return."""
    if how in {"fail", "reject"}:
        raise (ValueError if how == "fail" else Reject)("as asked")
    if how == "commit":
        transaction().publish(RECEIPTS, str(start.number))
        start.has_effects = True
    start.result = f"{start.number} from start {count}"
    return start.result


def application(log, in_thread=None):
    """Return one process's tasks, and the only task among them. `in_thread` makes that a `def`."""
    tasks = Tasks("app")

    async def on_loop(number: int, seconds: float, plan: list[str]) -> str:
        return (await _pass_time(log, current_event(), number, seconds, plan))()

    def blocking(number: int, seconds: float, plan: list[str]) -> str:
        return in_thread(partial(_pass_time, log, current_event(), number, seconds, plan))()

    declare = tasks.task(name="work", max_attempts=MAX_ATTEMPTS, backoff=2)
    work = declare(blocking if in_thread else on_loop)

    @work.on_failure
    async def give_up(number: int, seconds: float, plan: list[str]) -> None:  # noqa: ARG001
        log.hooks.append((number, trio.current_time()))

    return tasks, work


class TaskProcess(WorkerProcess):
    async def consume(self):
        in_thread = self._hand_to_loop if self.life.plan.kind == "def task" else None
        self._worker = application(self._world.history.jobs, in_thread)[0].worker()
        seams = {"wait_for_thread": self._wait_for_thread, "process": self._identity}
        async with self.connections.connect(**seams) as db, trio.open_nursery() as nursery:
            nursery.start_soon(self._note_joining)
            await self._worker.run(db, signals=False)
            nursery.cancel_scope.cancel()

    def _hand_to_loop(self, pass_time):
        call_in_turns(self._world.stage)
        result = SimpleQueue()
        self._entered.put((pass_time, result))
        return result.get()

    async def _wait_for_thread(self, returned):
        pass_time, result = self._entered.get(timeout=THREAD_S)

        async def work():
            finish = partial(_finish, None, "fail", 0)
            try:
                with self._process.bearing():
                    finish = await pass_time()
            finally:
                give_turn(self._world.stage, partial(result.put, finish))

        self._world.start_soon(work)  # A stop cancels this task, but not the thread.
        await returned.wait()


class Callers:
    """Sends jobs, and follows each one with a waiter and by asking for its status."""

    def __init__(self, world):
        self.handles = {}
        self._world = world
        self._log = world.history.jobs
        self._tasks, self._task = application(self._log)
        self._nursery = None
        self._outbox = None

    async def run(self, task_status):
        db = self._world.producers.native
        running = self._tasks.running(db, worker=False)
        async with (
            running,
            relayed_outbox(self._world.stage, db) as self._outbox,
            trio.open_nursery() as self._nursery,
        ):
            task_status.started()
            await trio.sleep_forever()

    async def send(self, via, name, reuse, after_s, arguments):
        number = arguments[0]
        send = self._log.sends[number] = Send(number, name, reuse, trio.current_time())
        sender = self._task.using(message_id=name, after=after_s or None, **_REUSE[reuse])
        try:
            if via == "send":
                handle = await sender.send(*arguments)
            elif via == "outbox":
                handle = sender.send_in(self._outbox, *arguments)
            else:
                async with self._tasks.db.transaction() as own:
                    handle = sender.send_in(own, *arguments)
        except Conflict:
            send.outcome = "conflict"
        except ChronosError as error:
            if not error.retryable:
                raise
            return
        else:
            send.outcome = "duplicate" if handle.duplicate else "stored"
        if via == "send":  # A transaction's job arrives later.
            send.end_s = trio.current_time()
        if send.outcome == "stored":
            self.handles[number] = handle
            self._nursery.start_soon(self._await_end, number)
            self._nursery.start_soon(self._poll, number)

    async def look(self, number):
        """Log a job's status, and return its state. Return None in an outage."""
        begin_s = trio.current_time()
        try:
            status = await self.handles[number].status()
        except NotFound:
            return self._saw(number, begin_s, GONE)
        except ChronosError as error:
            if not error.retryable:
                raise
            return None
        return self._saw(number, begin_s, status.state, status.result)

    async def _poll(self, number):
        while await self.look(number) != GONE:  # noqa: ASYNC110
            await trio.sleep(_POLL_S)

    async def _await_end(self, number):
        begin_s = trio.current_time()
        try:
            self._saw(number, begin_s, "succeeded", await self.handles[number].result(), True)
        except JobFailed as failure:
            self._saw(number, begin_s, failure.state, None, True)

    def _saw(self, number, begin_s, state, *more):
        self._log.sights.append(Sight(number, begin_s, trio.current_time(), state, *more))
        return state
