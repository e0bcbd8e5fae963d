"""Operations that manage recurring schedules."""

from __future__ import annotations

import trio

from chronosdb.node.api.access import (
    SESSION,
    Action,
    Kind,
    Permission,
    Resource,
)
from chronosdb.node.api.base_session import BaseSession
from chronosdb.node.api.operation import operation
from chronosdb.node.api.resources import (
    on_schedule,
    on_session,
)
from chronosdb.node.peers.fanout_messages import NO_REQUEST
from chronosdb.wire import messages as m


def _previewed(_: BaseSession, what: str | m.Timetable, **_kwargs: object) -> Resource:
    return Resource(Kind.SCHEDULE, what) if isinstance(what, str) else SESSION


def _publish_to_topic(
    *_args: object, spec: m.ScheduleSpec, **_kwargs: object
) -> tuple[Permission, ...]:
    return (Permission(Action.PUBLISH, Resource(Kind.TOPIC, spec.topic)),)


class ScheduleOperations(BaseSession):
    """The `Session` methods that manage recurring schedules."""

    @operation(Action.ADMINISTER, on_schedule, m.PutSchedule, also=_publish_to_topic)
    async def put_schedule(
        self, name: str, *, spec: m.ScheduleSpec, paused: bool = False, resume: bool = False
    ) -> m.ScheduleReply:
        """Create or replace a schedule. A paused one stays paused unless `resume` is true."""
        schedule, created = await self._backend.schedules.put(
            name, spec, paused=paused, resume=resume
        )
        return m.ScheduleReply(NO_REQUEST, schedule, created)

    @operation(Action.READ, on_schedule, m.GetSchedule)
    async def get_schedule(self, name: str) -> m.Schedule:
        """Return a schedule, including its payload."""
        return await self._backend.schedules.get(name)

    @operation(Action.READ, on_session, m.ListSchedules)
    async def list_schedules(self, after: str = "") -> m.SchedulesPage:
        """Return a page of the schedules that the caller may read.

        To get the next page, pass the last schedule name of this page as `after`.
        """
        while True:
            page, more = self._backend.schedules.page(after)
            visible = [s for s in page if self._may(Action.READ, Kind.SCHEDULE, s.name)]
            # Clients continue from the last name, so only the final page may be empty.
            if visible or not more:
                return m.SchedulesPage(NO_REQUEST, visible, more)
            after = page[-1].name
            await trio.lowlevel.checkpoint()

    @operation(Action.ADMINISTER, on_schedule, m.PauseSchedule)
    async def pause_schedule(self, name: str, *, paused: bool) -> m.Schedule:
        """Pause or resume a schedule."""
        return await self._backend.schedules.pause(name, paused=paused)

    @operation(Action.ADMINISTER, on_schedule, m.DeleteSchedule)
    async def delete_schedule(self, name: str) -> None:
        """Delete a schedule and cancel its pending events."""
        await self._backend.schedules.delete(name)

    @operation(Action.DESCRIBE, _previewed, m.PreviewSchedule)
    async def preview_schedule(
        self, what: str | m.Timetable, *, after_ms: int | None = None, count: int
    ) -> list[int]:
        """Return the next occurrence times of a stored schedule or an unsaved recurrence rule."""
        return await self._backend.schedules.preview(what, after_ms, count)
