"""Endpoints that manage recurring schedules."""

from contextlib import suppress
from functools import partial
from typing import Annotated, Final, Literal

import trio
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import asdict

from chronosdb.common.arguments import schedule_runs, span_ms
from chronosdb.common.cron_spellings import cron_warning
from chronosdb.node.frontends.http.call import Call
from chronosdb.node.frontends.http.endpoint import Routes
from chronosdb.node.frontends.http.models import (
    Content,
    Cursor,
    Duration,
    Input,
    Limit,
    MaxPayload,
    Name,
    NewContent,
    Output,
    Time,
    content_fields,
    job_fields,
    time_ms,
)
from chronosdb.wire import limits
from chronosdb.wire import messages as m
from chronosdb.wire.errors import (
    InvalidArgument,
    NotFound,
)
from chronosdb.wire.zones import interval_warning, zone_name

routes: Final = Routes("Schedules")

_SCHEDULE: Final = "/schedules/{name}"


class NewSchedule(NewContent):
    """A schedule with either `cron` or `every`.

    `catch_up` selects the missed occurrences to publish: "all", "latest", "none" or a maximum age.
    `gap` and `fold` handle the local times that daylight saving omits and repeats.
    """

    topic: Name
    cron: Annotated[str, Meta(max_length=limits.MAX_CRON_CHARS)] | None = None
    every: Duration | None = None
    tz: Annotated[str, Meta(max_length=64)] = "UTC"
    gap: Literal["auto", "skip", "shift"] = "auto"
    fold: Literal["auto", "first", "last", "both"] = "auto"
    catch_up: Duration = "all"
    jitter: Duration = 0
    start: Time | None = None
    end: Time | None = None
    paused: bool | None = None
    expires_after: Duration | None = None
    overlap: Literal["allow", "skip"] = "allow"


class Runs(Input):
    """The number of upcoming occurrences to return with a schedule."""

    runs: Annotated[int, Meta(ge=0, le=100)] = 5


class ScheduleQuery(Runs):
    """The page to return."""

    limit: Limit = 100
    cursor: Cursor = ""
    max_payload: MaxPayload = limits.MAX_PAYLOAD_BYTES


class Schedule(Content):
    """A recurring schedule. `next_runs` excludes jitter, and is empty while it is paused."""

    name: str
    topic: str
    cron: str | None
    every_ms: int | None
    tz: str
    gap: str
    fold: str
    start_ms: int | None
    end_ms: int | None
    jitter_ms: int
    catch_up: str
    paused: bool
    generation: int
    put_ts: int
    next_ts: int | None
    next_runs: list[int]
    last_ts: int | None
    last_id: str | None
    warning: str | None
    expires_after_ms: int | None
    overlap: str
    task: str | UnsetType = UNSET
    arguments: str | UnsetType = UNSET


class Triggered(Output):
    """The event that a schedule has published on request."""

    message_id: str


class SchedulePage(Output):
    """A page of schedules. The listing is complete only when `next` is null."""

    schedules: list[Schedule]
    next: str | None


@routes.get("/schedules", bulk=True)
async def list_schedules(call: Call, query: ScheduleQuery) -> SchedulePage:
    """List the schedules that the caller may read, by name."""
    page = await call.session.list_schedules(query.cursor)
    found = [await _shown(call, s, query, query.max_payload) for s in page.schedules[: query.limit]]
    more = page.more or len(found) < len(page.schedules)
    return SchedulePage(found, found[-1].name if more else None)


@routes.put(_SCHEDULE)
async def put_schedule(call: Call, name: Name, body: NewSchedule) -> Schedule:
    """Create a schedule, or replace one that differs."""
    now_ms = call.now_ms()
    duration_ms = partial(span_ms, limit_ms=limits.MAX_TIME_MS)
    timetable = m.Timetable(
        body.cron,
        None if body.every is None else duration_ms("every", body.every),
        zone_name(body.tz),
        body.gap,
        body.fold,
        time_ms("start", body.start, now_ms),
        time_ms("end", body.end, now_ms),
        duration_ms("jitter", body.jitter),
    )
    age = body.catch_up
    catch_up = age if isinstance(age, str) and age.isalpha() else duration_ms("catch_up", age)
    payload = body.raw_payload()
    meta = body.raw_meta()
    if (
        len(payload) > limits.MAX_SCHEDULE_PAYLOAD_BYTES
        or len(meta) > limits.MAX_SCHEDULE_META_BYTES
    ):
        raise InvalidArgument(
            f"a schedule may have {limits.MAX_SCHEDULE_PAYLOAD_BYTES} bytes of payload and"
            f" {limits.MAX_SCHEDULE_META_BYTES} of meta, not {len(payload)} and {len(meta)}"
        )
    runs = schedule_runs(body.expires_after, body.overlap)
    spec = m.ScheduleSpec(body.topic, payload, body.raw_key(), meta, timetable, catch_up, *runs)
    put = partial(call.session.put_schedule, paused=bool(body.paused), resume=body.paused is False)
    reply = await call.retry(put, name, spec=spec)
    call.warning = reply.warning or cron_warning(body.cron) or ""
    shown = await _shown(call, reply.schedule, Runs())
    shown.warning = reply.warning or shown.warning
    return shown


@routes.get(_SCHEDULE)
async def get_schedule(call: Call, name: Name, query: Runs) -> Schedule:
    """Get a schedule and its next occurrences."""
    return await _shown(call, await call.retry(call.session.get_schedule, name), query)


@routes.delete(_SCHEDULE)
async def delete_schedule(call: Call, name: Name) -> None:
    """Delete a schedule and cancel its pending events."""
    call.warning = (await call.session.delete_schedule(name)).warning


@routes.post(_SCHEDULE + "/pause")
async def pause_schedule(call: Call, name: Name) -> Schedule:
    """Pause a schedule."""
    reply = await call.retry(call.session.pause_schedule, name, paused=True)
    call.warning = reply.warning.encode("unicode_escape").decode()  # It quotes an error.
    shown = await _shown(call, reply.schedule, Runs())
    shown.warning = reply.warning or shown.warning
    return shown


@routes.post(_SCHEDULE + "/resume")
async def resume_schedule(call: Call, name: Name) -> Schedule:
    """Resume a schedule. Occurrences missed while it was paused are skipped."""
    reply = await call.retry(call.session.pause_schedule, name, paused=False)
    return await _shown(call, reply.schedule, Runs())


@routes.post(_SCHEDULE + "/trigger")
async def trigger_schedule(call: Call, name: Name) -> Triggered:
    """Publish one event of a schedule now. Its timetable is unchanged."""
    reply = await call.retry(call.session.trigger_schedule, name, token=call.random.randbytes(16))
    return Triggered(reply.message_id)


async def _shown(
    call: Call, schedule: m.Schedule, wanted: Runs, max_payload: int = limits.MAX_PAYLOAD_BYTES
) -> Schedule:
    spec = schedule.spec
    runs = []
    last_ms = schedule.last_ms
    if wanted.runs and schedule.next_ms is not None:
        await trio.lowlevel.checkpoint()
        with suppress(NotFound):  # The schedule was just deleted.
            runs = await call.retry(call.session.preview_schedule, schedule.name, count=wanted.runs)
    return Schedule(
        **content_fields(spec.key, spec.meta, spec.payload, max_payload),
        **job_fields(spec.meta, spec.payload),
        **asdict(spec.timetable),
        name=schedule.name,
        topic=spec.topic,
        catch_up=spec.catch_up if isinstance(spec.catch_up, str) else f"{spec.catch_up}ms",
        paused=schedule.paused,
        generation=schedule.generation,
        put_ts=schedule.put_ms,
        next_ts=schedule.next_ms,
        next_runs=runs,
        last_ts=last_ms,
        last_id=None if last_ms is None else f"{schedule.name}/{schedule.generation}/{last_ms}",
        warning=interval_warning(spec.timetable.every_ms, spec.timetable.tz, call.now_ms())
        or cron_warning(spec.timetable.cron),
        expires_after_ms=spec.expires_after_ms,
        overlap="skip" if spec.skip_overlap else "allow",
    )
