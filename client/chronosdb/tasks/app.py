"""`Tasks`: an application's tasks, and the worker that runs them."""

from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from typing import Any, Final, Protocol, Unpack, overload

from chronosdb.client import (
    Client,
    InvalidArgument,
    Worker,
    WorkerStatus,
    connect,
    shared_threads,
    sync,
)
from chronosdb.client.runtime.background import background_tasks
from chronosdb.common.arguments import check_name
from chronosdb.tasks.calls import hook_handler, job_handler
from chronosdb.tasks.declaring import declare, warn_of_strays
from chronosdb.tasks.links import Links, connect_arguments
from chronosdb.tasks.options import Declaration, TaskOptions, check_names
from chronosdb.tasks.recurring import Recurrence
from chronosdb.tasks.task import Task
from chronosdb.wire.event import Duration
from chronosdb.wire.letters import SUFFIX
from chronosdb.wire.tasks import JOB_GROUP

_CONCURRENCY: Final = 8


class _Decorator(Protocol):
    @overload
    def __call__[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Task[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> Task[P, R, R]: ...


class Tasks:
    """The tasks of one application.

    Args:
        name: The first part of the names of its topics.
        concurrency: The most jobs that a process runs at once, of all tasks together.
        grace, lifespan: As for `Worker`. Only a process that runs jobs enters `lifespan`.
    """

    def __init__(
        self,
        name: str,
        *,
        concurrency: int | None = None,
        grace: Duration = 25.0,
        lifespan: Callable[[Client], AbstractAsyncContextManager[object]] = nullcontext,
    ) -> None:
        self.name = check_name("topic", name)
        self._concurrency = concurrency
        self._grace = grace
        self._lifespan = lifespan
        self._tasks: dict[str, Task[..., Any]] = {}
        #: What each topic needs, and the task that runs its jobs. Former names have topics too.
        self._topics: dict[str, tuple[Task[..., Any], Declaration]] = {}
        #: The workers of the open `running` blocks, oldest first.
        self._running: list[Worker] = []
        self._links = Links()
        self._workers = 0

    @overload
    def task[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Task[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def task[**P, R](self, function: Callable[P, R], /) -> Task[P, R, R]: ...
    @overload
    def task(self, /, **options: Unpack[TaskOptions]) -> _Decorator: ...
    def task(self, function: Any = None, /, **options: Unpack[TaskOptions]) -> Any:
        """Register an `async def` or a `def` function as a task. See `TaskOptions`.

        Raises:
            TypeError: JSON cannot carry one of its parameters, or its result.
            InvalidArgument: an option is invalid, or another task has the name.
        """
        check_names("a task", options, TaskOptions)
        if function is None:
            return partial(self.task, **options)
        if not callable(function):
            raise TypeError(f"options need their names, as in task(name={function!r})")
        name = options.get("name") or getattr(function, "__name__", "")
        declaration = Declaration.of(self.name, name, options)
        self._check_free(declaration, "give the task another with name=")
        for former in declaration.former:
            self._check_free(former, "delete it from former_names", declaration.topic)
        if self._workers:
            raise RuntimeError(f"{name} would not run: import all tasks before the worker starts")
        task: Task[..., Any] = Task(function, self._links, declaration)
        if options.get("cron") and task.signature.required:
            raise TypeError(f"a cron job has no arguments: give those of {name} defaults")
        _add_handlers(Worker(concurrency=1), task, declaration)  # This checks the options.
        self._tasks[name] = task
        for one in (declaration, *declaration.former):
            self._topics[one.topic] = task, one
        return task

    def _check_free(self, declaration: Declaration, remedy: str, *taken: str) -> None:
        topic = declaration.topic
        name = declaration.meta["task"]
        if not name or topic in self._topics or topic in taken or topic.endswith(SUFFIX):
            raise InvalidArgument(f"the name {name!r} is taken: {remedy}")

    @property
    def db(self) -> Client:
        """The client of `running`, or of the worker."""
        return self._links.current(on_any_loop=True).db

    @property
    def db_sync(self) -> sync.SyncClient:
        """The client that the `_sync` methods use."""
        return self._links.blocking()

    def connect_sync(self, address: str | None = None, **options: Any) -> sync.SyncClient:
        """Choose where blocking code sends jobs outside `running`, and return that client.

        It connects on first use, and again after a fork. The arguments are as for `running`.
        """
        self._links.chosen = sync.connect(**connect_arguments(address, options), lazy=True)
        return self._links.chosen

    @asynccontextmanager
    async def running(
        self, address: str | Client | None = None, worker: bool = True, **options: Any
    ) -> AsyncIterator[None]:
        """Connect during an `async with` block, and run jobs too unless `worker` is false.

        `address` and `options` go to `connect`, with the defaults of `CHRONOS_SERVER`,
        `CHRONOS_TOKEN` and the command line's other variables. `address` may also be a client.
        """
        opened: AbstractAsyncContextManager[Client] = (
            nullcontext(address)
            if isinstance(address, Client)
            else connect(**connect_arguments(address, options))
        )
        async with opened as db, self._serving(db) if worker else self._attached((), db):
            yield

    def status(self) -> WorkerStatus:
        """Return the state of the worker that `running` has started, for a health probe.

        Without one, it is neither `ready` nor `healthy`. Call this on the worker's event loop.
        """
        return self._running[0].status() if self._running else WorkerStatus()

    @asynccontextmanager
    async def _serving(self, db: Client) -> AsyncIterator[None]:
        self._running.append(worker := self.worker())
        try:
            async with worker.running(db):
                yield
        finally:
            self._running.remove(worker)

    def worker(self, only: Iterable[str] = (), *, concurrency: int | None = None) -> Worker:
        """Return a new worker for the tasks that `only` names, or for all of them."""
        names = [only] if isinstance(only, str) else list(dict.fromkeys(only))
        if unknown := [name for name in names if name not in self._tasks]:
            known = ", ".join(self._tasks)
            raise InvalidArgument(f"{self.name} has no task {unknown[0]!r}; it has {known}")
        if not (tasks := [self._tasks[name] for name in names or self._tasks]):
            raise InvalidArgument(f"{self.name} has no tasks: import the modules that define them")
        limit = concurrency or self._concurrency
        if limit is None and any(one.declaration.options.get("priority") for one in tasks):
            raise InvalidArgument("priority has no effect without Tasks(..., concurrency=...)")
        chosen = set(tasks)
        served = [(task, one) for task, one in self._topics.values() if task in chosen]
        topics = {one.topic for _, one in served}
        topics |= {one.topic + SUFFIX for task, one in served if task.hook}
        lifespan = partial(self._working, topics)
        worker = Worker(grace=self._grace, lifespan=lifespan, concurrency=limit)
        for task, declaration in served:
            _add_handlers(worker, task, declaration)
        return worker

    @asynccontextmanager
    async def _attached(self, served: Collection[str], db: Client) -> AsyncIterator[None]:
        tasks = {
            topic: one
            for topic, (task, one) in self._topics.items()
            if topic == task.topic or topic in served
        }
        topics = await declare(db, self.name, tasks, served)
        own = {topic: task for topic, task in tasks.items() if topic in served}
        async with (
            Recurrence(db, self.name, own).running(topics) if own else nullcontext(),
            self._links.attached(db),
            background_tasks() as background,
        ):
            if served:
                background.start_soon(
                    warn_of_strays, db, self.name, set(topics) - set(self._topics)
                )
            yield

    @asynccontextmanager
    async def _working(self, served: Collection[str], db: Client) -> AsyncIterator[None]:
        self._workers += 1
        try:
            async with self._attached(served, db), self._lifespan(db):
                with shared_threads():
                    yield
        finally:
            self._workers -= 1


def _add_handlers(worker: Worker, task: Task[..., Any], declaration: Declaration) -> None:
    options = declaration.options
    handle = partial(worker.handler, group=JOB_GROUP, timeout=options.get("timeout", 300.0))
    handle(
        declaration.topic,
        concurrency=options.get("concurrency", _CONCURRENCY),
        group_rate=options.get("rate"),
        priority=options.get("priority", 0),
        mode=options.get("mode"),
    )(job_handler(task.function, task.signature))
    if task.hook is not None:
        handle(declaration.topic + SUFFIX)(hook_handler(task.hook, task.signature))
