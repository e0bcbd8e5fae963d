"""The recurring schedules as their owners see them: put, get, list, pause, resume, delete, preview."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from functools import partial
from itertools import islice, takewhile
from typing import Final, TypeVar

import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.schedules.leadership import SchedulerLeadership
from chronosdb.node.schedules.schedule import (
    LEAD_MS,
    Plan,
    catch_up_of,
    encode_spec,
    rule_of,
    spec_of,
)
from chronosdb.node.schedules.scheduler import Scheduler
from chronosdb.raft import (
    AdvanceSchedules,
    Command,
    DeleteSchedule,
    PauseSchedule,
    PutSchedule,
    Result,
    ResumeSchedule,
    ScheduleInfo,
)
from chronosdb.sched.recurrence import JITTER_MAX_MS
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, InvalidArgument, NotFound, Overloaded

_PAGE: Final = 100
#: How long the node whose turn it is may take for a change: it may have to wait until it is sure.
_ELSEWHERE_MS: Final = 9_000
#: Replaced generations that are remembered because not all they had made could be cancelled.
_REPLACED_MAX: Final = 1_000
#: What the last node has left half done keeps the next one from making events for at most so long.
_FINISH_S: Final = 3.0
_AGAIN_S: Final = 0.1
#: It was begun since then.
_RECENT_MS: Final = 60_000

A = TypeVar("A", bound=m.Message)


class Schedules:
    """All schedules. A change is finished also when the client that asked for it goes away."""

    def __init__(
        self,
        env: Environment,
        metadata: Metadata,
        broker: Broker,
        fanout: Fanout,
        leadership: SchedulerLeadership,
    ) -> None:
        self._env = env
        self._metadata = metadata
        self._broker = broker
        self._fanout = fanout
        #: Generations that were replaced, and when: until their events are cancelled, which the next
        #: change of the schedule goes on with, also one that only repeats the last.
        self._replaced = deque[tuple[ScheduleInfo, int]](maxlen=_REPLACED_MAX)
        #: Replaced generations of which jitter may still delay events: a pause or deletion cancels them, too.
        self._delayed = deque[tuple[ScheduleInfo, int]](maxlen=_REPLACED_MAX)
        #: Carries them out; run by whoever runs the broker.
        self.scheduler = Scheduler(env, metadata, broker, leadership, fanout)
        self.scheduler.on_replaced = lambda info, since_ms: self._replaced.append((info, since_ms))
        self.scheduler.on_turn = self._finish_changes
        fanout.serve(m.PutSchedule, self._serve_put)
        fanout.serve(m.PauseSchedule, self._serve_pause)
        fanout.serve(m.DeleteSchedule, self._serve_delete)

    async def put(
        self, name: str, spec: m.ScheduleSpec, *, paused: bool
    ) -> tuple[m.Schedule, bool]:
        """Create or replace a schedule; whether it is new. One that is equal goes on as it is.

        Raises:
            InvalidArgument: it is no rule, never occurs again, or is too large.
            NotFound: there is no such topic.
            Overloaded: there are too many schedules.
        """
        there = await self._elsewhere(
            m.PutSchedule(NO_REQUEST, name, spec, paused), m.ScheduleReply
        )
        if there is not None:
            return there.schedule, there.created
        return await self._broker.run_shielded(partial(self._put, name, spec, paused=paused))

    async def pause(self, name: str, *, paused: bool) -> m.Schedule:
        """Pause a schedule, or let it go on from now.

        Raises:
            NotFound: there is none of that name.
        """
        there = await self._elsewhere(m.PauseSchedule(NO_REQUEST, name, paused), m.ScheduleReply)
        if there is not None:
            return there.schedule
        return await self._broker.run_shielded(partial(self._pause, name, paused=paused))

    async def delete(self, name: str) -> None:
        """Remove a schedule; raises NotFound."""
        if await self._elsewhere(m.DeleteSchedule(NO_REQUEST, name), m.Done) is None:
            await self._broker.run_shielded(partial(self._delete, name))

    async def get(self, name: str) -> m.Schedule:
        """One schedule; raises NotFound."""
        return self._shown(await self._broker.lookup(partial(self._info, name)))

    def page(self, after: str) -> tuple[list[m.Schedule], bool]:
        """Some schedules by name, behind `after`; whether more follow."""
        schedules = self._metadata.view.schedules
        names = sorted(name for name in schedules if name > after)
        return [self._shown(schedules[name]) for name in names[:_PAGE]], len(names) > _PAGE

    async def preview(self, what: str | m.Timetable, after_ms: int | None, count: int) -> list[int]:
        """The next occurrences of a schedule, or of a timetable put now.

        Raises:
            NotFound: there is no schedule of that name.
            InvalidArgument: the timetable states no rule.
        """
        now_ms = self._env.clock.now_ms()
        if isinstance(what, str):
            rule = Plan.of(await self._broker.lookup(partial(self._info, what))).rule
        else:
            rule = rule_of(what, now_ms)
        found = rule.after(now_ms if after_ms is None else after_ms)
        # In a thread: a rule that hardly ever occurs takes a while to look through.
        return await self._env.threads.run(list, islice(found, count))

    async def _put(
        self, name: str, spec: m.ScheduleSpec, *, paused: bool
    ) -> tuple[m.Schedule, bool]:
        catch_up_of(spec)
        await self._broker.lookup(partial(self._check_lead, spec))
        await self._check_occurs(name, spec)
        async with self.scheduler.change():
            now_ms = self._env.clock.now_ms()
            definition = encode_spec(spec)
            known = self._metadata.view.schedules.get(name)
            if known is not None and known.says(spec.topic, definition, paused=True):
                paused = True  # Until it is resumed: its program puts it again at every start.
            if known is not None and not known.says(spec.topic, definition, paused=paused):
                await self.scheduler.make_overdue(name, now_ms)
            command = PutSchedule(name, spec.topic, definition, paused, now_ms)
            created = (await self._change(command)).created
            self.scheduler.refresh()
            await self._withdraw_replaced(name)
            if paused:
                await self._withdraw_delayed(name, now_ms)
        self.scheduler.wake()
        return self._shown(self._info(name)), created

    async def _check_occurs(self, name: str, spec: m.ScheduleSpec) -> None:
        """That it has a future."""
        now_ms = self._env.clock.now_ms()
        coming = rule_of(spec.timetable, now_ms).after(now_ms)
        # In a thread: for an hour that clocks always skip, all years to come are looked through.
        if await self._env.threads.run(next, coming, None) is None:
            raise InvalidArgument(
                f"schedule {name!r} never occurs from now on: no such day, or ended"
            )

    def check_max_delay(self, topic: str, max_delay_ms: int) -> None:
        """Raise InvalidArgument if this limit would make a topic refuse the events of its schedules."""
        for info in self._metadata.view.schedules.values():
            if info.topic == topic:
                lead_ms = LEAD_MS + spec_of(info).timetable.jitter_ms
                if 0 < max_delay_ms < lead_ms:
                    raise InvalidArgument(
                        f"schedule {info.name!r} publishes up to {lead_ms} ms ahead, more than"
                        f" max_delay_ms={max_delay_ms}: raise the limit, or delete the schedule"
                    )

    def _check_lead(self, spec: m.ScheduleSpec) -> None:
        """That the topic takes events as far ahead as they are made."""
        most_ms = self._broker.max_delay_ms(spec.topic)
        lead_ms = LEAD_MS + spec.timetable.jitter_ms
        if 0 < most_ms < lead_ms:
            raise InvalidArgument(
                f"events of this schedule are made up to {lead_ms} ms ahead (its jitter and"
                f" {LEAD_MS}); topic {spec.topic!r} takes none so far ahead (max_delay_ms={most_ms})"
            )

    async def _finish_changes(self) -> None:
        """Withdraw what was replaced just when the node died, or lost its turn, that was to do it.

        Of a schedule that has made something since, that was done; after a while all has fired.
        """
        schedules, from_ms = self._metadata.view.schedules, self._env.clock.now_ms() - _RECENT_MS
        recent = [one for one in self._replaced if one[1] > from_ms and one[0].name in schedules]
        self._replaced.clear()
        self._replaced += [one for one in recent if schedules[one[0].name].done_ms <= one[1]]
        with trio.move_on_after(_FINISH_S):
            while self._replaced:
                for name in dict.fromkeys(before.name for before, _ in self._replaced):
                    with suppress(ChronosError):
                        await self._withdraw_replaced(name)
                # What that node led has no leader yet.
                await trio.sleep(_AGAIN_S)

    async def _withdraw_replaced(self, name: str) -> None:
        """Let no occurrence fire for two generations: what the earlier one fired is done.

        What had occurred before it was replaced is the earlier one's, also if jitter delays it.
        """
        for replaced in [one for one in self._replaced if one[0].name == name]:
            before, since_ms = replaced
            done_ms = await self._withdraw(before, since_ms, delayed=False)
            if done_ms > since_ms:
                mark = f"{name}/{self._info(name).generation}"
                await self._change(AdvanceSchedules({mark: done_ms}))
            self._replaced.remove(replaced)
            self._delayed.append(replaced)

    async def _withdraw_delayed(self, name: str, now_ms: int) -> None:
        """Cancel what had occurred for earlier generations, and was to fire yet."""
        for replaced in [one for one in self._delayed if one[0].name == name]:
            before, since_ms = replaced
            if since_ms + JITTER_MAX_MS > now_ms:
                await self._withdraw(before, now_ms)
            self._delayed.remove(replaced)

    async def _pause(self, name: str, *, paused: bool) -> m.Schedule:
        async with self.scheduler.change():
            now_ms = self._env.clock.now_ms()
            if paused:
                # Who pauses it may do so because its partitions take nothing.
                with suppress(ChronosError):
                    await self.scheduler.make_overdue(name, now_ms)
                await self._silence(name, now_ms)
            else:
                await self._change(ResumeSchedule(name, now_ms))
                # Who paused it perhaps could not cancel all that was made.
                self.scheduler.refresh()
                await self._withdraw_replaced(name)
        self.scheduler.wake()
        return self._shown(self._info(name))

    async def _delete(self, name: str) -> None:
        async with self.scheduler.change():
            # Forgotten last: who has to try again must find what is left of it.
            await self._silence(name, self._env.clock.now_ms())
            await self._change(DeleteSchedule(name))

    async def _silence(self, name: str, now_ms: int) -> None:
        """Let a schedule make nothing more, and cancel what it has made.

        Also when it is paused already: the one who paused it may not have come this far.
        """
        await self._change(PauseSchedule(name))
        await self._withdraw_replaced(name)
        await self._withdraw_delayed(name, now_ms)
        await self._withdraw(self._info(name), now_ms)

    async def _withdraw(self, info: ScheduleInfo, now_ms: int, *, delayed: bool = True) -> int:
        """Cancel what was made of a schedule to fire after `now_ms`, or only what occurs after that.

        Returns the last occurrence up to which all fired all the same, before they could be cancelled;
        `now_ms`: none did.
        """
        topic, plan = self._metadata.view.topics.get(info.topic), _plan(info)
        if topic is None or plan is None:
            return now_ms
        outcomes: dict[int, Change | ChronosError] = {}

        async def cancel(occurrence: int) -> None:
            message_id = plan.message_id(occurrence)
            place = plan.place(message_id, topic.partitions)
            try:
                outcome = await self._broker.router.change(topic.name, place, message_id, None)
            except ChronosError as error:
                outcomes[occurrence] = error
            else:
                outcomes[occurrence] = outcome

        async with trio.open_nursery() as nursery:
            for occurrence in plan.perhaps_pending(now_ms):
                if delayed or occurrence > now_ms:
                    nursery.start_soon(cancel, occurrence)
        for _, outcome in sorted(outcomes.items()):
            if isinstance(outcome, ChronosError):
                raise outcome
        coming = sorted(occurrence for occurrence in outcomes if occurrence > now_ms)
        fired = takewhile(lambda occurrence: outcomes[occurrence] == "already_fired", coming)
        return max(fired, default=now_ms)

    async def _elsewhere(self, message: m.Message, answer: type[A]) -> A | None:
        """What the node answers whose turn it is to make events; None: that is this node.

        Raises:
            Overloaded: there is none now.
            ChronosError: what it answers.
        """
        if self._fanout.standalone:
            return None
        leader = self._metadata.leader
        if leader is None:
            raise Overloaded("the cluster has no metadata leader now; try again")
        if leader == self._fanout.me:
            return None
        reply = await self._fanout.request(leader, message, answer, within_ms=_ELSEWHERE_MS)
        # Who asks this node next wants to see what was changed.
        await self._metadata.read()
        return reply

    async def _serve_put(self, _peer: str, message: m.PutSchedule) -> m.ScheduleReply:
        work = partial(self._put, message.name, message.spec, paused=message.paused)
        return m.ScheduleReply(NO_REQUEST, *await self._broker.run_shielded(work))

    async def _serve_pause(self, _peer: str, message: m.PauseSchedule) -> m.ScheduleReply:
        work = partial(self._pause, message.name, paused=message.paused)
        return m.ScheduleReply(NO_REQUEST, await self._broker.run_shielded(work))

    async def _serve_delete(self, _peer: str, message: m.DeleteSchedule) -> m.Done:
        await self._broker.run_shielded(partial(self._delete, message.name))
        return m.Done(NO_REQUEST)

    async def _change(self, command: Command) -> Result:
        """Change the metadata, as their leader or not at all.

        Handed on to the next one it would come late, after what the owner has asked of that one since.
        """
        return await self._metadata.change(command, as_leader=True)

    def _info(self, name: str) -> ScheduleInfo:
        info = self._metadata.view.schedules.get(name)
        if info is None:
            raise NotFound(f"there is no schedule {name!r}")
        return info

    def _shown(self, info: ScheduleInfo) -> m.Schedule:
        plan = None if info.paused else _plan(info)
        now_ms = self._env.clock.now_ms()
        next_ms = None if plan is None else next(plan.rule.after(now_ms), None)
        return m.Schedule(
            info.name, spec_of(info), info.paused, info.generation, info.put_ms, next_ms
        )


def _plan(info: ScheduleInfo) -> Plan | None:
    """None for one that stands still: its zone, say, was given up. It can be seen and deleted."""
    try:
        return Plan.of(info)
    except InvalidArgument:
        return None
