"""Operations that manage recurring schedules."""

from functools import partial

from chronosdb.node.api.access import (
    SESSION,
    Action,
    Kind,
    Needs,
    Permission,
    Resource,
)
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import (
    on_session,
)
from chronosdb.wire import messages as m


def _schedule(session: BaseSession, name: str, **_kwargs: object) -> Resource:
    """Return the resource of a schedule: grants on its topic decide, not its name."""
    topic = session._backend.schedule_owners.topic_of(name)  # noqa: SLF001
    return SESSION if topic is None else Resource(Kind.SCHEDULE, topic)


def _previewed(session: BaseSession, what: str | m.Timetable, **_kwargs: object) -> Resource:
    return _schedule(session, what) if isinstance(what, str) else SESSION


def _new_topic(*_args: object, spec: m.ScheduleSpec, **_kwargs: object) -> Needs:
    topic = Resource(Kind.TOPIC, spec.topic)
    return Permission(Action.ADMINISTER, topic), Permission(Action.PUBLISH, topic)


def _publish(session: BaseSession, name: str, **_kwargs: object) -> Needs:
    return (Permission(Action.PUBLISH, _schedule(session, name)),)


def _publish_if_resumed(session: BaseSession, name: str, *, paused: bool) -> Needs:
    return () if paused else _publish(session, name)


class ScheduleOperations(BaseSession):
    """The `Session` methods that manage recurring schedules."""

    @operation(Action.ADMINISTER, _schedule, m.PutSchedule, also=_new_topic)
    async def put_schedule(
        self, name: str, *, spec: m.ScheduleSpec, paused: bool = False, resume: bool = False
    ) -> m.ScheduleReply:
        """Create or replace a schedule. A pause by `pause_schedule` stays unless `resume`."""
        caller = self._backend.schedule_owners.caller(self.principal, name)
        return await self._backend.schedules.put(
            name, spec, paused=paused, resume=resume, caller=caller
        )

    @operation(Action.READ, _schedule, m.GetSchedule)
    async def get_schedule(self, name: str) -> m.Schedule:
        """Return a schedule, including its payload."""
        await self._backend.schedule_owners.require_known(self.principal, name)
        return await self._backend.schedules.get(name)

    @operation(Action.READ, on_session, m.ListSchedules)
    async def list_schedules(self, after: str = "") -> m.SchedulesPage:
        """Return a page of the schedules that the caller may read.

        To get the next page, pass the last schedule name of this page as `after`.
        """
        return self._backend.schedules.page(after, partial(self._may, Action.READ, Kind.SCHEDULE))

    @operation(Action.ADMINISTER, _schedule, m.PauseSchedule, also=_publish_if_resumed)
    async def pause_schedule(self, name: str, *, paused: bool) -> m.ScheduleReply:
        """Pause or resume a schedule."""
        caller = self._backend.schedule_owners.caller(self.principal, name)
        return await self._backend.schedules.pause(name, paused=paused, caller=caller)

    @operation(Action.ADMINISTER, _schedule, m.DeleteSchedule)
    async def delete_schedule(self, name: str) -> m.Done:
        """Delete a schedule and cancel its pending events."""
        caller = self._backend.schedule_owners.caller(self.principal, name)
        return await self._backend.schedules.delete(name, caller)

    @operation(Action.ADMINISTER, _schedule, m.TriggerSchedule, also=_publish)
    async def trigger_schedule(self, name: str, *, token: bytes) -> m.Triggered:
        """Publish one event of a schedule now. Calls with the same `token` store one event."""
        caller = self._backend.schedule_owners.caller(self.principal, name)
        return await self._backend.schedules.trigger(name, token, caller)

    @operation(Action.DESCRIBE, _previewed, m.PreviewSchedule)
    async def preview_schedule(
        self, what: str | m.Timetable, *, after_ms: int | None = None, count: int
    ) -> list[int]:
        """Return the next occurrence times of a stored schedule or an unsaved recurrence rule."""
        if isinstance(what, str):
            await self._backend.schedule_owners.require_known(self.principal, what)
        return await self._backend.schedules.preview(what, after_ms, count)
