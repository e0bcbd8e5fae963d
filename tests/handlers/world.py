"""Runs a program on a stage, and records its history."""

import traceback
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import Context
from math import inf

import trio

from chronosdb.client import ChronosError, NotFound
from chronosdb.client.runtime.errors import leaf_exceptions
from tests.handlers.backups import Backups
from tests.handlers.connections import Connections
from tests.handlers.consumers import IN_PROCESS, RECEIPTS
from tests.handlers.ending import end
from tests.handlers.history import Finding, History, Reading, Span
from tests.handlers.producers import Producers
from tests.handlers.programs import FRAMEWORKS, Job, name_in
from tests.handlers.steps import ALL_STEPS
from tests.handlers.steps.alerts import watch_alerts
from tests.handlers.task_users import TaskProcess

_OWN_KINDS = IN_PROCESS | {"task": TaskProcess, "def task": TaskProcess}
#: A call is repeated for this long. No combination of faults lasts longer.
PATIENCE_S = 240
#: The job of an event that no step has published as one, such as a schedule's occurrence.
_OTHER = Job("", "", 0)


class World:
    """What the steps of one program share."""

    def __init__(self, program, stage, nursery):
        self.program = program
        self.stage = stage
        self.history = History()
        #: The operator's client. Redis has none.
        self.db = None
        self.producers = Producers(self)
        self.backups = Backups(self)
        #: The callers of a typed task, if the program has one.
        self.callers = None
        self.jobs = {}
        #: Each group's name with each job that it has started.
        self.started = set()
        #: The present process at each of `Program.places`.
        self.consumers = {}
        #: Steps that change the same thing take turns, by a lock of any name.
        self.locks = defaultdict(trio.Lock)
        self._nursery = nursery
        self._processes = []
        self._progress = trio.Event()
        stage.report = self.report

    # ---- the run -----------------------------------------------------------------------------

    async def run(self):
        async with AsyncExitStack() as stack:
            stack.callback(self._discard_consumers)
            await self.stage.found()
            if self.stage.addresses:
                connections = Connections(self, self.program.producer_latency_s)
                self.db = await self.connect(stack, connections)
                self.producers.native = await self.connect(stack, connections)
            await self._begin()
            async with trio.open_nursery() as watching:
                if self.db:
                    watching.start_soon(watch_alerts, self)
                await self._play()
                watching.cancel_scope.cancel()
            await end(self)
            self.history.end_s = trio.current_time()

    async def _begin(self):
        """Create the topic and its groups. Celery and Django do that for their own queue."""
        program = self.program
        places = range(len(program.places))
        own = places[: len(program.groups[0].consumers)] if program.queue in FRAMEWORKS else ()
        await self._start_consumers(own)
        if self.db:
            await self._create_groups()
        await self._start_consumers(places[len(own) :])
        await self.stage.start_producers()
        await trio.sleep(2)

    async def _create_groups(self):
        program = self.program
        await self.insist(self.db.create_topic, RECEIPTS)
        for group in program.groups:
            if group.kinds <= {"celery", "django"}:
                await self.insist(self.db.group, program.topic, group.name, despite=NotFound)
            elif group.kinds != {"fetch"}:
                await self._create_group(group)
            if program.has_history and group.kinds != {"fetch"}:
                await self.insist(self.db.update_group, program.topic, group.name, history=True)
            for name, value in group.limits.items():
                await self.set_limit(group.name, name, value)

    async def _create_group(self, group):
        program = self.program
        topic, *side = program.topics_of(group)
        if group is program.groups[0]:
            await self.insist(self.db.create_topic, topic, program.partitions, **program.settings)
        for name in side:
            await self.insist(self.db.create_topic, name)
            await self.insist(self.db.create_group, name, group.name)
        if group.kinds == {"webhook"}:
            url = self.stage.endpoint
            await self.insist(self.db.webhooks.create, topic, group.name, url, mode=group.mode)
        else:
            await self.insist(self.db.create_group, topic, group.name, mode=group.mode)

    async def _play(self):
        async with trio.open_nursery() as running:
            for name, *arguments in self.program.steps:
                if name == "wait":
                    await trio.sleep(*arguments)
                elif name == "reach":
                    await self._reach(*arguments)
                else:
                    self.history.spans.append(Span(name, tuple(arguments), trio.current_time()))
                    running.start_soon(self._perform, self.history.spans[-1])

    async def _perform(self, span):
        try:
            await ALL_STEPS[span.name](self, span, *span.arguments)
        except Exception as error:  # noqa: BLE001 - the judge reports it
            self.report("steps_succeed", error, span.name)
        span.end_s = trio.current_time()
        self.enter(span, "end")

    async def _reach(self, name, phase):
        """Wait until the latest step of a name has entered a phase, or has ended."""
        spans = [one for one in self.history.spans if one.name == name]
        with trio.move_on_after(12):
            while spans and not {phase, "end"} & set(spans[-1].phases):
                await self._progress.wait()

    # ---- consumers ---------------------------------------------------------------------------

    async def _start_consumers(self, places):
        for process in [self._start_consumer(place) for place in places]:
            with trio.move_on_after(60):
                await process.joined.wait()

    def _start_consumer(self, place):
        group, plan = self.program.places[place]
        is_own = plan.kind in _OWN_KINDS and not plan.is_released
        process = (_OWN_KINDS[plan.kind] if is_own else self.stage.child)(self, group, plan)
        self.consumers[place] = process
        self._processes.append(process)
        self.history.lives.append(process.life)
        self.start_soon(process.run)
        return process

    async def replace(self, process):
        """Start a consumer in the place of one that has left, unless that is done already."""
        await self._start_consumers([n for n, one in self.consumers.items() if one is process])

    def _discard_consumers(self):
        for process in self._processes:
            process.discard()

    def may_be_stopped(self, job):
        return any(one.stops and one.target in {job, job.key} for one in self.history.changes)

    def job_in(self, payload):
        name = name_in(payload)
        if name is not None and name not in self.jobs:
            self.report("no_phantom", f"nobody has published {payload!r}")
        elif (
            name in self.program.payload_bytes
            and self.program.payload_of(self.jobs[name]).encode() not in payload
        ):
            self.report("no_phantom", f"the payload of {name} has changed")
        return self.jobs.get(name, _OTHER)

    # ---- for steps ---------------------------------------------------------------------------

    def start_soon(self, function, *arguments):
        """Start a task outside of the caller's process, so that it does not freeze with that."""
        Context().run(self._nursery.start_soon, function, *arguments)

    def enter(self, span, phase):
        """Announce a step's phase, for which a later step may be waiting."""
        if phase not in span.phases:
            span.phases[phase] = trio.current_time()
            self._progress.set()
            self._progress = trio.Event()

    def has_played(self, but):
        """Tell whether all steps but one have started and ended."""
        steps = [one for one in self.program.steps if one[0] not in {"wait", "reach"}]
        ended = [one for one in self.history.spans if one is but or one.end_s < inf]
        return len(ended) == len(steps)

    def report(self, rule, problem, *tags):
        if isinstance(problem, BaseException):
            error = next(leaf_exceptions(problem))
            problem = "".join(traceback.format_exception(error, limit=-3, chain=False))
        text = f"at {trio.current_time():.3f}: {problem}"
        self.history.findings.append(Finding(rule, text, frozenset(tags)))

    def note(self, what, begin_s, value):
        self.history.readings.append(Reading(what, begin_s, trio.current_time(), value))

    async def insist(self, call, *arguments, despite=(), **options):
        """Repeat a call while its error is retryable, or one of `despite`."""
        deadline_s = trio.current_time() + PATIENCE_S
        while True:
            try:
                return await call(*arguments, **options)
            except ChronosError as error:
                is_passing = error.retryable or isinstance(error, despite)
                if not is_passing or trio.current_time() > deadline_s:
                    raise
            await trio.sleep(0.5)

    async def connect(self, stack, connections):
        """Return a client once a node answers. It is closed with `stack`."""
        return await self.insist(lambda: stack.enter_async_context(connections.connect()))

    async def until(self, condition, seconds):
        """Wait until the cluster's status meets a condition. Return whether it did in time."""
        with trio.move_on_after(seconds):
            while not condition(await self.insist(self.db.cluster.status)):  # noqa: ASYNC110
                await trio.sleep(0.5)
            return True
        return False

    async def set_limit(self, group, name, value=None):
        """Set one of a group's controls. Without a value, set it again to the present one."""
        async with self.locks["set", group, name]:
            timeline = self.history.limits.setdefault((group, name), [[inf, 0, inf]])
            value = timeline[-1][0] if value is None else value
            former = timeline[-1]
            timeline.append([value, trio.current_time(), inf])
            place = self.program.topic, group
            if name == "pause":
                await self.insist(self.db.resume_group if value else self.db.pause_group, *place)
            else:
                limit = {name: None if value == inf else value}
                await self.insist(self.db.update_group, *place, **limit)
            former[2] = trio.current_time()

    @asynccontextmanager
    async def disturbing(self, span, number):
        """Yield a machine once no other step disturbs it, and log its outage."""
        async with self.locks["machine", number]:
            span.begin_s = trio.current_time()
            outage = [number, span.begin_s, inf]
            self.history.outages.append(outage)
            try:
                yield self.stage.machines[number]
            finally:
                outage[2] = trio.current_time()
