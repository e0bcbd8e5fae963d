"""The workers and the callers of a typed task, which write what they see into a `JobLog`."""

import trio

from chronosdb.client import ChronosError, Conflict, NotFound, Reject
from chronosdb.tasks import JobFailed, Tasks, current_event, transaction
from tests.handlers.consumers import RECEIPTS, WorkerProcess
from tests.handlers.job_log import GONE, Send, Sight, Start

MAX_ATTEMPTS = 2
_POLL_S = 1.5
_REUSE = {"": {}, "replace": {"replace": True}, "keep": {"if_pending": "keep"}}


def application(log):
    """Return one process's tasks, and the only task among them."""
    tasks = Tasks("app")

    @tasks.task(max_attempts=MAX_ATTEMPTS, backoff=2)
    async def work(number: int, seconds: float, plan: list[str]) -> str:
        """Do as the plan says for this start: "fail", "reject", "commit", or else just return."""
        event = current_event()
        count = sum(one.number == number for one in log.starts)
        log.starts.append(start := Start(number, event.offset, event.attempt, trio.current_time()))
        try:
            await trio.sleep(seconds)
        finally:
            start.end_s = trio.current_time()
        how = plan[min(count, len(plan) - 1)]
        if how in {"fail", "reject"}:
            raise (ValueError if how == "fail" else Reject)("as asked")
        if how == "commit":
            transaction().publish(RECEIPTS, str(number))
            start.has_effects = True
        start.result = f"{number} from start {count}"
        return start.result

    @work.on_failure
    async def give_up(number: int, seconds: float, plan: list[str]) -> None:  # noqa: ARG001
        log.hooks.append((number, trio.current_time()))

    return tasks, work


class TaskProcess(WorkerProcess):
    async def consume(self):
        self._worker = application(self._world.history.jobs)[0].worker()
        connecting = self.connections.connect(process=self._identity)
        async with connecting as db, trio.open_nursery() as nursery:
            nursery.start_soon(self._note_joining)
            await self._worker.run(db, signals=False)
            nursery.cancel_scope.cancel()


class Callers:
    """Sends jobs, and follows each one with a waiter and by asking for its status."""

    def __init__(self, world):
        self.handles = {}
        self._world = world
        self._log = world.history.jobs
        self._tasks, self._task = application(self._log)
        self._nursery = None

    async def run(self, task_status):
        running = self._tasks.running(self._world.producers.native, worker=False)
        async with running, trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    async def send(self, via, name, reuse, after_s, arguments):
        number = arguments[0]
        send = self._log.sends[number] = Send(number, name, reuse, trio.current_time())
        sender = self._task.using(message_id=name, after=after_s or None, **_REUSE[reuse])
        try:
            if via == "send":
                handle = await sender.send(*arguments)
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
