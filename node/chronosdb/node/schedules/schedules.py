"""Operations on recurring schedules: put, get, list, pause, resume, trigger, delete and preview."""

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from itertools import islice, takewhile
from typing import Final, TypeAlias, cast, get_args

import msgspec
import trio

from chronosdb.node.broker.broker import Broker
from chronosdb.node.metadata.metadata import Metadata
from chronosdb.node.partition.writing.changes import Change
from chronosdb.node.peers.fanout import Fanout
from chronosdb.node.peers.fanout_messages import NO_REQUEST, ChangeScheduleAs, ScheduleCaller
from chronosdb.node.runtime.environment import Environment
from chronosdb.node.schedules.defaults import complete_spec, complete_timetable, keeps_times
from chronosdb.node.schedules.delayed_runs import DelayedRuns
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
    PauseOverdueSchedule,
    PauseSchedule,
    PutOwnedSchedule,
    PutSchedule,
    Result,
    ResumeOwnedSchedule,
    ResumeSchedule,
    ScheduleInfo,
)
from chronosdb.sched.recurrence import JITTER_MAX_MS, Recurrence
from chronosdb.wire import EventBatch, encode_batch
from chronosdb.wire import messages as m
from chronosdb.wire.errors import ChronosError, Conflict, InvalidArgument, NotFound, Overloaded
from chronosdb.wire.meta import decode_meta

logger = logging.getLogger(__name__)

#: The header with which `chronosdb.contrib.django` marks the schedules that its workers manage.
DECLARED_BY: Final = "django_schedule_of"
_PAGE: Final = 100
_RULES_MAX: Final = 4096
#: Timeout for a change forwarded to the scheduler, which may have to wait out its grace period.
_FORWARD_TIMEOUT_MS: Final = 9_000
#: Maximum number of replaced generations tracked for cancellation.
_REPLACED_MAX: Final = 1_000
#: How long a new scheduler may delay publishing to finish its predecessor's changes.
_FINISH_S: Final = 3.0
_RETRY_S: Final = 0.1
_SEARCH_TURN_S: Final = 0.001
#: Only changes this recent are finished.
_RECENT_MS: Final = 60_000

_Request: TypeAlias = m.PutSchedule | m.PauseSchedule | m.DeleteSchedule | m.TriggerSchedule


class Schedules:
    """Schedule administration. A change completes even if its client disconnects.

    A change with a `caller` raises Overloaded if the schedule's topic is not the authorized one.
    Defining or resuming a schedule makes the caller its owner, in the same metadata command.
    """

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
        #: Replaced generations and their end times, kept until their events are cancelled. The next
        #: change of the schedule, even a repeated one, resumes the cancellation.
        self._replaced = deque[tuple[ScheduleInfo, int]](maxlen=_REPLACED_MAX)
        #: Replaced generations with events still delayed by jitter; a pause or deletion cancels
        #: them.
        self._delayed = deque[tuple[ScheduleInfo, int]](maxlen=_REPLACED_MAX)
        #: The next occurrence of the cron rules that were checked lately.
        self._occurring: dict[m.Timetable, int] = {}
        self._searching = trio.StrictFIFOLock()
        #: The caller must run this alongside the broker.
        self.scheduler = Scheduler(env, metadata, broker, leadership, fanout)
        self._delayed_runs = DelayedRuns(broker, self.scheduler.overlaps, self._change)
        self.scheduler.on_replaced = lambda info, since_ms: self._replaced.append((info, since_ms))
        self.scheduler.on_elected = self._finish_changes
        for kind in get_args(_Request):
            fanout.serve(kind, lambda _peer, request: self._serve(request, None))
        fanout.serve(ChangeScheduleAs, lambda _peer, one: self._serve(one.change, one.caller))

    async def put(
        self,
        name: str,
        spec: m.ScheduleSpec,
        *,
        paused: bool,
        resume: bool,
        caller: ScheduleCaller | None,
    ) -> m.ScheduleReply:
        """Create or replace a schedule.

        An identical existing schedule continues unchanged.

        Raises:
            InvalidArgument: the schedule is invalid, never occurs again, or is too large.
            NotFound: there is no such topic.
            Overloaded: there are too many schedules.
        """
        request = m.PutSchedule(NO_REQUEST, name, spec, paused, resume)
        before = self._metadata.view.schedules.get(name)
        reply = await self._on_leader(request, caller, m.ScheduleReply)
        if before is None or before.generation == reply.schedule.generation:
            return reply
        return msgspec.structs.replace(reply, warning=self._restoration_warning(before))

    async def pause(
        self, name: str, *, paused: bool, caller: ScheduleCaller | None
    ) -> m.ScheduleReply:
        """Pause a schedule, or resume it from now on; raise NotFound if it does not exist."""
        request = m.PauseSchedule(NO_REQUEST, name, paused)
        return await self._on_leader(request, caller, m.ScheduleReply)

    async def delete(self, name: str, caller: ScheduleCaller | None) -> m.Done:
        """Delete a schedule and cancel its pending events; raise NotFound if it does not exist."""
        before = self._metadata.view.schedules.get(name)
        await self._on_leader(m.DeleteSchedule(NO_REQUEST, name), caller, m.Done)
        return m.Done(NO_REQUEST, "" if before is None else self._restoration_warning(before))

    def _restoration_warning(self, info: ScheduleInfo) -> str:
        """Return what to tell whoever changes a schedule that Django's workers manage, or else ""."""
        if DECLARED_BY not in decode_meta(self._describe(info).spec.meta):
            return ""
        return (
            f"schedule {info.name} comes from Django's settings, and running workers will restore it"
            f" within seconds; to stop it, pause it instead (chronos schedule pause {info.name}), or"
            " change the settings"
        )

    async def trigger(self, name: str, token: bytes, caller: ScheduleCaller | None) -> m.Triggered:
        """Publish one event of a schedule now, even if it is paused.

        Raises:
            NotFound: there is no such schedule.
            Conflict: the schedule forbids overlaps, and its previous run is unfinished.
        """
        request = m.TriggerSchedule(NO_REQUEST, name, token)
        return await self._on_leader(request, caller, m.Triggered)

    async def get(self, name: str) -> m.Schedule:
        """Return a schedule, or raise NotFound."""
        return self._describe(await self._broker.lookup(partial(self._info, name)))

    def page(self, after: str, may_read: Callable[[str], bool]) -> m.SchedulesPage:
        """Return a page of the schedules with readable topics whose names sort after `after`."""
        readable = cache(may_read)
        schedules = (s for s in self._metadata.view.schedules.after(after) if readable(s.topic))
        page = [self._describe(info) for info in islice(schedules, _PAGE)]
        return m.SchedulesPage(NO_REQUEST, page, next(schedules, None) is not None)

    async def preview(
        self, source: str | m.Timetable, after_ms: int | None, count: int
    ) -> list[int]:
        """Return the next occurrence times of a stored schedule or an unsaved recurrence rule.

        Raises:
            NotFound: there is no schedule of that name.
            InvalidArgument: the timetable is invalid.
        """
        now_ms = self._env.clock.now_ms()
        if isinstance(source, str):
            rule = Plan.of(await self._broker.lookup(partial(self._info, source))).rule
        else:
            rule = rule_of(complete_timetable(source), now_ms)
        return await self._search(rule, now_ms if after_ms is None else after_ms, count)

    async def _search(self, rule: Recurrence, after_ms: int, count: int) -> list[int]:
        """Find a rule's next occurrences. Searches take turns, one per turn of the event loop."""
        found: list[int] = []
        steps = rule.search(after_ms)
        while True:
            async with self._searching:
                until_s = trio.current_time() + _SEARCH_TURN_S
                for step in steps:
                    if step is not None:
                        found.append(step)
                    if len(found) >= count:
                        return found[:count]
                    if trio.current_time() >= until_s:
                        break
                else:
                    return found

    async def _put(self, request: m.PutSchedule, caller: ScheduleCaller | None) -> m.ScheduleReply:
        name = request.name
        spec = request.spec
        paused = request.paused
        catch_up_of(spec)
        await self._broker.lookup(partial(self._check_lead, spec))
        await self._check_occurs(name, self._complete(name, spec))
        async with self.scheduler.change(name):
            self._check_topic(name, caller)
            now_ms = self._env.clock.now_ms()
            definition = encode_spec(self._complete(name, spec))
            known = self._metadata.view.schedules.get(name)
            if known is not None and known.paused:
                # Applications put their schedules at every start, which must not undo a pause.
                resumes = request.resume or known.draft
                paused |= not resumes or known.matches(spec.topic, definition, paused=True)
            if known is not None and not known.matches(spec.topic, definition, paused=paused):
                await self.scheduler.publish_overdue(name, now_ms)
            command = PutSchedule(name, spec.topic, definition, paused, now_ms)
            if caller is not None:
                command = PutOwnedSchedule(
                    name, spec.topic, definition, paused, now_ms, caller.user
                )
            created = (await self._change(command)).created
            await self.scheduler.refresh()
            await self._cancel_replaced(name)
            if paused:
                await self._cancel_delayed(name, now_ms)
            await self._restore_delayed(name, now_ms)
        self.scheduler.wake()
        return m.ScheduleReply(NO_REQUEST, self._describe(self._info(name)), created)

    def _check_topic(self, name: str, caller: ScheduleCaller | None) -> None:
        """Refuse a change that was authorized against outdated metadata; a retry is checked anew."""
        known = self._metadata.view.schedules.get(name)
        if caller is not None and known is not None and known.topic != caller.topic:
            raise Overloaded(f"schedule {name!r} changed during the request; try again")

    def _complete(self, name: str, spec: m.ScheduleSpec) -> m.ScheduleSpec:
        return complete_spec(
            spec, self._metadata.view.schedules.get(name), self._env.clock.now_ms()
        )

    async def _check_occurs(self, name: str, spec: m.ScheduleSpec) -> None:
        """Raise InvalidArgument if a new timetable has no future occurrence.

        A stored one may have ended: applications put their schedules at every start.
        """
        if keeps_times(spec.timetable, self._metadata.view.schedules.get(name)):
            return
        now_ms = self._env.clock.now_ms()
        if self._occurring.get(spec.timetable, 0) > now_ms:
            return
        if not (upcoming := await self._search(rule_of(spec.timetable, now_ms), now_ms, 1)):
            raise InvalidArgument(
                f"schedule {name!r} never occurs from now on: check its dates and end time"
            )
        if len(self._occurring) >= _RULES_MAX:
            self._occurring.clear()
        if spec.timetable.cron is not None:  # An interval's occurrences depend on when it is put.
            self._occurring[spec.timetable] = upcoming[0]

    def check_max_delay(self, topic: str, max_delay_ms: int) -> None:
        """Raise InvalidArgument if a topic's new `max_delay_ms` is too low for its schedules."""
        if not 0 < max_delay_ms < LEAD_MS + JITTER_MAX_MS:
            return
        for info in self._metadata.view.schedules.after():
            if info.topic == topic:
                lead_ms = LEAD_MS + spec_of(info).timetable.jitter_ms
                if max_delay_ms < lead_ms:
                    raise InvalidArgument(
                        f"schedule {info.name!r} publishes up to {lead_ms} ms ahead, more than"
                        f" max_delay_ms={max_delay_ms}: raise the limit, or delete the schedule"
                    )

    def _check_lead(self, spec: m.ScheduleSpec) -> None:
        """Raise InvalidArgument if the schedule publishes further ahead than its topic allows."""
        max_delay_ms = self._broker.max_delay_ms(spec.topic)
        lead_ms = LEAD_MS + spec.timetable.jitter_ms
        if 0 < max_delay_ms < lead_ms:
            raise InvalidArgument(
                f"this schedule publishes up to {lead_ms} ms ahead (its jitter plus {LEAD_MS} ms),"
                f" but topic {spec.topic!r} has max_delay_ms={max_delay_ms}: raise the limit, or"
                " reduce the jitter"
            )

    async def _finish_changes(self) -> None:
        """After a failover, cancel the outdated events of recently changed schedules.

        The previous scheduler may have stopped before it did so. A schedule that has published
        since its change is skipped: publishing resumes only after the cancellation is complete.
        """
        schedules = self._metadata.view.schedules
        from_ms = self._env.clock.now_ms() - _RECENT_MS
        recent = [one for one in self._replaced if one[1] > from_ms and one[0].name in schedules]
        self._replaced.clear()
        self._replaced += [one for one in recent if schedules[one[0].name].done_ms <= one[1]]
        with trio.move_on_after(_FINISH_S):
            while self._replaced:
                for name in dict.fromkeys(before.name for before, _ in self._replaced):
                    with suppress(ChronosError):
                        await self._cancel_replaced(name)
                # The previous scheduler's partitions may have no leader yet.
                await trio.sleep(_RETRY_S)

    async def _cancel_replaced(self, name: str) -> None:
        """Cancel the upcoming events that a schedule published before its definition was replaced.

        If one of them has already fired, the new definition skips that time, to avoid firing twice.
        Events scheduled for before the replacement are kept, even if jitter still delays them.
        """
        for replaced in [one for one in self._replaced if one[0].name == name]:
            before, since_ms = replaced
            done_ms = await self._cancel_events(before, since_ms, delayed=False)
            if done_ms > since_ms:
                mark = f"{name}/{self._info(name).generation}"
                await self._change(AdvanceSchedules({mark: done_ms}))
            with suppress(ValueError):  # Changes of other schedules may have pushed it out.
                self._replaced.remove(replaced)
            self._delayed.append(replaced)

    async def _cancel_delayed(self, name: str, now_ms: int) -> None:
        """Cancel a schedule's leftover events from before its definition was replaced.

        Their scheduled time has passed, but random jitter may have kept them from firing yet.
        """
        for replaced in [one for one in self._delayed if one[0].name == name]:
            before, since_ms = replaced
            if since_ms + JITTER_MAX_MS > now_ms:
                await self._cancel_events(before, now_ms)
            with suppress(ValueError):
                self._delayed.remove(replaced)

    async def _pause(
        self, request: m.PauseSchedule, caller: ScheduleCaller | None
    ) -> m.ScheduleReply:
        name = request.name
        warning = ""
        async with self.scheduler.change(name):
            self._check_topic(name, caller)
            now_ms = self._env.clock.now_ms()
            if request.paused:
                warning = await self._pause_despite_partitions(name, now_ms)
            else:
                await self._change(
                    ResumeSchedule(name, now_ms)
                    if caller is None
                    else ResumeOwnedSchedule(name, now_ms, caller.user)
                )
                # The pause may have failed to cancel some events.
                await self.scheduler.refresh()
                await self._cancel_replaced(name)
                await self._restore_delayed(name, now_ms)
        self.scheduler.wake()
        return m.ScheduleReply(NO_REQUEST, self._describe(self._info(name)), warning=warning)

    async def _pause_despite_partitions(self, name: str, now_ms: int) -> str:
        """Pause a schedule, even if a partition takes no writes. Return a warning, or ""."""
        warnings = []
        try:
            await self.scheduler.publish_overdue(name, now_ms)
        except ChronosError as error:
            if why := await self._pause_overdue(name, now_ms):
                warnings.append(
                    f"pausing schedule {name} skips its overdue runs that are not stored ({error}),"
                    f" because {why}; use `trigger` to make up for them"
                )
        try:
            await self._pause_and_cancel(name, now_ms)
        except ChronosError as error:
            # The caller's retry outlasts a failover, but would not get the first warning.
            info = self._info(name)
            if not (info.paused and (warnings or _is_stuck(info, now_ms))):
                raise
            warnings.append(
                f"schedule {name} is paused, but a partition that takes no writes may still fire the"
                f" runs that it has stored ({error}); pause again once it is back"
            )
        for warning in warnings:
            logger.warning("%s", warning)
        return "; ".join(warnings)

    async def _pause_overdue(self, name: str, now_ms: int) -> str:
        """Pause a schedule and keep its overdue runs for later. If they are not kept, return why."""
        result = await self._change(PauseOverdueSchedule(name, now_ms))
        is_safe = result.created or self._info(name).done_ms >= now_ms
        return "" if is_safe else "the metadata has no room for more of them"

    async def _restore_delayed(self, name: str, now_ms: int) -> None:
        """If a schedule has been resumed, bring back the delayed runs that its pause has cancelled."""
        info = self._info(name)
        if info.delayed and not info.paused and (plan := _plan(info)) is not None:
            await self._delayed_runs.restore(plan, now_ms)

    async def _delete(self, name: str, caller: ScheduleCaller | None) -> m.Done:
        async with self.scheduler.change(name):
            self._check_topic(name, caller)
            # Delete last, so that a retry can still find the events to cancel.
            await self._pause_and_cancel(name, self._env.clock.now_ms())
            await self._change(DeleteSchedule(name))
        return m.Done(NO_REQUEST)

    async def _trigger(
        self, request: m.TriggerSchedule, caller: ScheduleCaller | None
    ) -> m.Triggered:
        name = request.name
        message_id = f"{name}/trigger/{request.token.hex()}".encode()
        async with self.scheduler.change(name):
            self._check_topic(name, caller)
            plan = Plan(self._info(name))
            if plan.spec.skip_overlap:
                why = (await self.scheduler.overlaps.admit({plan: message_id})).get(plan)
                if isinstance(why, ChronosError):
                    raise why
                if why is not None:
                    raise Conflict(
                        f"schedule {name!r} forbids overlaps, and {why}: try again later"
                    )
            topic = self._broker.topic(plan.info.topic)
            batch = EventBatch(encode_batch([plan.event(message_id, self._env.clock.now_ms())]))
            with suppress(Conflict):  # A retry: the event is stored, with an earlier due time.
                await self._broker.router.publish(
                    topic.name,
                    plan.partition_of(message_id, topic.partitions),
                    batch,
                    topic.partitions,
                )
        return m.Triggered(NO_REQUEST, message_id.decode())

    async def _pause_and_cancel(self, name: str, now_ms: int) -> None:
        """Pause a schedule and cancel its pending events.

        Runs even if the schedule is already paused, because that pause may have been interrupted.
        """
        await self._change(PauseSchedule(name))
        await self._cancel_replaced(name)
        await self._cancel_delayed(name, now_ms)
        await self._cancel_events(self._info(name), now_ms)

    async def _cancel_events(self, info: ScheduleInfo, now_ms: int, *, delayed: bool = True) -> int:
        """Cancel the pending events of one version of a schedule.

        Jitter can keep an event pending past its scheduled time. Such events are cancelled only if
        `delayed` is true.

        Returns:
            The scheduled time up to which upcoming events fired before they could be cancelled,
            or `now_ms` if the first one did not fire.
        """
        topic = self._metadata.view.topics.get(info.topic)
        plan = _plan(info)
        if topic is None or plan is None:
            return now_ms
        if delayed:
            await self._delayed_runs.note(self._info(info.name), plan, now_ms)
        outcomes: dict[int, Change | ChronosError] = {}

        async def cancel(occurrence: int) -> None:
            message_id = plan.message_id(occurrence)
            index = plan.partition_of(message_id, topic.partitions)
            try:
                outcome = await self._broker.router.change(
                    topic.name, index, message_id, None, topic.partitions
                )
            except ChronosError as error:
                outcomes[occurrence] = error
            else:
                outcomes[occurrence] = outcome

        async with trio.open_nursery() as nursery:
            for occurrence in plan.possibly_pending(now_ms):
                if delayed or occurrence > now_ms:
                    nursery.start_soon(cancel, occurrence)
        for _, outcome in sorted(outcomes.items()):
            if isinstance(outcome, ChronosError):
                raise outcome
        upcoming = sorted(occurrence for occurrence in outcomes if occurrence > now_ms)
        fired = takewhile(lambda occurrence: outcomes[occurrence] == "already_fired", upcoming)
        return max(fired, default=now_ms)

    async def _on_leader[A: m.Message](
        self, request: _Request, caller: ScheduleCaller | None, response: type[A]
    ) -> A:
        """Make a change on the Raft leader, which may be this node.

        Raises:
            Overloaded: there is no Raft leader.
            ChronosError: the change failed.
        """
        leader = self._metadata.leader
        if not self._fanout.has_peers or leader == self._fanout.me:
            return cast("A", await self._serve(request, caller))
        if leader is None:
            raise Overloaded("the cluster has no metadata leader now; try again")
        message = request if caller is None else ChangeScheduleAs(caller, request)
        reply = await self._fanout.request(leader, message, response, within_ms=_FORWARD_TIMEOUT_MS)
        # Make the change visible to the client's next read on this node.
        await self._metadata.read()
        return reply

    async def _serve(self, request: _Request, caller: ScheduleCaller | None) -> m.Message:
        match request:
            case m.PutSchedule():
                return await self._broker.run_shielded(partial(self._put, request, caller))
            case m.PauseSchedule():
                return await self._broker.run_shielded(partial(self._pause, request, caller))
            case m.TriggerSchedule():
                return await self._broker.run_shielded(partial(self._trigger, request, caller))
        return await self._broker.run_shielded(partial(self._delete, request.name, caller))

    async def _change(self, command: Command) -> Result:
        """Commit a metadata command, failing unless this node is the Raft leader.

        The command is never forwarded to a new leader, where it could overwrite newer changes.
        """
        return await self._metadata.change(command, as_leader=True)

    def _info(self, name: str) -> ScheduleInfo:
        info = self._metadata.view.schedules.get(name)
        if info is None:
            raise NotFound(f"there is no schedule {name!r}")
        return info

    def _describe(self, info: ScheduleInfo) -> m.Schedule:
        plan = _plan(info)
        now_ms = self._env.clock.now_ms()
        next_ms = None if plan is None or info.paused else plan.first_after(now_ms)
        last_ms = None if plan is None else plan.last_ms(now_ms)
        return m.Schedule(
            info.name, spec_of(info), info.paused, info.generation, info.put_ms, next_ms, last_ms
        )


def _is_stuck(info: ScheduleInfo, now_ms: int) -> bool:
    """Tell whether a schedule's next event should have been stored `LEAD_MS` ago or earlier.

    What a partition has stored in advance before that time is no longer upcoming.
    """
    plan = _plan(info)
    return plan is not None and plan.next_ms is not None and plan.wake_ms + LEAD_MS <= now_ms


def _plan(info: ScheduleInfo) -> Plan | None:
    """Parse a schedule; return None if it cannot run, e.g. because its time zone was removed."""
    try:
        return Plan.of(info)
    except InvalidArgument:
        return None
