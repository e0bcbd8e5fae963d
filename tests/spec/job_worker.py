"""An application with one typed task, whose every attempt waits to be told how it ends."""

from dataclasses import dataclass, field

import trio

from chronosdb.client import Reject, RetryLater
from chronosdb.tasks import Tasks, current_event, transaction
from tests.spec.job_model import DELAY, MAX_ATTEMPTS
from tests.spec.world import Proxy

TOPIC = "app.work"
GROUP = "tasks"


@dataclass(eq=False)
class Attempt:
    """One call of the task."""

    argument: int
    offset: int
    number: int
    how: str = ""
    told: trio.Event = field(default_factory=trio.Event)

    def end(self, how):
        """Have the call "succeed", "commit" a transaction, "fail" or "reject" its job."""
        self.how = how
        self.told.set()


class Application:
    def __init__(self):
        #: The attempts and the arguments of the hook's calls that the model has not yet seen.
        self.started = []
        self.hooked = []
        self.tasks = Tasks("app")

        @self.tasks.task(max_attempts=MAX_ATTEMPTS, concurrency=100, timeout="1d")
        async def work(argument: int) -> str:
            return await self._attempt(argument)

        @work.on_failure
        async def give_up(argument: int) -> None:
            self.hooked.append(argument)

        self.task = work
        self._workers = {}

    @property
    def proxies(self):
        """What connects each worker to the nodes."""
        return [proxy for proxy, _ in self._workers.values()]

    async def add_worker(self, site, nursery):
        worker = self.tasks.worker()
        self._workers[worker] = Proxy(), trio.Event()
        nursery.start_soon(self._work, site, worker)
        while not worker.status().ready:  # noqa: ASYNC110 - the status has no event
            await trio.sleep(0.05)

    async def stop_workers(self):
        while self._workers:
            worker, (_, has_left) = self._workers.popitem()
            worker.stop()
            await has_left.wait()

    async def _work(self, site, worker):
        proxy, has_left = self._workers[worker]
        async with site.library("worker", proxy=proxy) as db:
            await worker.run(db, signals=False)
        has_left.set()

    async def _attempt(self, argument):
        event = current_event()
        attempt = Attempt(argument, event.offset, event.attempt)
        self.started.append(attempt)
        await attempt.told.wait()
        if attempt.how == "fail":
            raise RetryLater(DELAY * 3600, "not now")
        if attempt.how == "reject":
            raise Reject("never")
        if attempt.how == "commit":
            transaction()
        return f"{argument} from attempt {attempt.number}"
