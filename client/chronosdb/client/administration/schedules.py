"""Recurring schedules, which publish events by cron expression or at a fixed interval."""

import datetime as dt
import logging
import warnings
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from chronosdb.client.network.cluster import Cluster
from chronosdb.common.arguments import (
    check_count,
    check_name,
    check_text,
    schedule_runs,
    span_ms,
    time_ms,
)
from chronosdb.common.cron_spellings import cron_warning
from chronosdb.common.json_payload import NO_JSON, payload_of
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.event import Data, Duration, Key, Meta, MetaValue, Time, check_key
from chronosdb.wire.limits import (
    MAX_CRON_CHARS,
    MAX_PREVIEW,
    MAX_SCHEDULE_META_BYTES,
    MAX_SCHEDULE_NAME_CHARS,
    MAX_SCHEDULE_PAYLOAD_BYTES,
)
from chronosdb.wire.messages.schedules import AUTO
from chronosdb.wire.meta import decode_meta, encode_meta
from chronosdb.wire.zones import interval_warning, zone_name

#: It has no NullHandler, so that warnings reach stderr even if logging is not configured.
log: Final = logging.getLogger("chronosdb.schedules")

#: This limit only keeps values encodable. The node enforces the real limits.
_SPAN_MAX_MS: Final = 2**62
_CATCH_UPS: Final = ("all", "latest", "none")


class ScheduleWarning(UserWarning):
    """A schedule is valid, but will not always run at the times that it or its pause suggests."""

    def __init__(self, message: str) -> None:
        super().__init__(message)


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """A recurring schedule. Durations are in seconds and `*_ts` fields in epoch ms.

    Its events have the id "name/generation/occurrence", with the occurrence in epoch ms. The
    generation changes whenever the schedule does.
    """

    name: str
    topic: str
    payload: bytes
    key: bytes | None
    meta: dict[str, MetaValue]
    #: One of `cron` and `every` is None.
    cron: str | None
    every: float | None
    tz: str
    gap: str
    fold: str
    catch_up: str | float
    jitter: float
    start_ts: int | None
    end_ts: int | None
    paused: bool
    generation: int
    put_ts: int
    #: The next occurrence without jitter, or None if the schedule is paused or has ended.
    next_ts: int | None
    expires_after: float | None = None
    overlap: str = "allow"


class Schedules:
    """Management of recurring schedules, available as `Client.schedules`."""

    def __init__(
        self, cluster: Cluster, now_ms: Callable[[], int], token: Callable[[], bytes]
    ) -> None:
        self._token = token
        self._now_ms = now_ms
        self._cluster = cluster

    async def put(
        self,
        name: str,
        topic: str,
        payload: Data | None = None,
        *,
        json: object = NO_JSON,
        cron: str | None = None,
        every: Duration | None = None,
        tz: str | dt.tzinfo = "UTC",
        key: Key | None = None,
        meta: Meta | None = None,
        gap: str = AUTO,
        fold: str = AUTO,
        catch_up: Duration = "all",
        jitter: Duration = 0.0,
        start: Time | None = None,
        end: Time | None = None,
        paused: bool | None = None,
        expires_after: Duration | None = None,
        overlap: str = "allow",
        warn: bool = True,
    ) -> Schedule:
        """Create or replace a schedule that publishes `payload` to `topic` repeatedly.

        Pass either `cron` or `every`. If an identical schedule exists, it is left unchanged, even
        if paused. An edit keeps a pause made by `pause`, and the phase of an unchanged interval. A
        schedule has no occurrences from before it was stored.

        Args:
            name: The schedule's unique name.
            topic: The topic to publish to.
            payload: The body of each event.
            json: A value to encode as the payload instead.
            cron: Five fields (minute hour day month weekday), six with seconds first, or an alias
                such as "@daily".
            every: A fixed interval. The first occurrence is at `start`, or one interval from
                now.
            tz: The IANA time zone for `cron`, by name or as a `ZoneInfo`.
            key: The routing key of each event.
            meta: The headers of each event.
            gap: For local times skipped when clocks go forward: "skip" the occurrence, or "shift"
                it later by the length of the gap. "auto" keeps a stored schedule's policy; a new
                schedule with a fixed time shifts, and one with a wildcard minute or hour skips.
            fold: For local times repeated when clocks go back: "first", "last" or "both". With
                "auto", a fixed time fires once, and a wildcard minute or hour fires both times.
            catch_up: The missed occurrences to publish after downtime: "all", "latest", "none", or
                a maximum age in seconds.
            jitter: The maximum delay added to each event, in seconds. The delay is deterministic
                for a given occurrence.
            start: The earliest time of an occurrence (aware datetime or epoch ms).
            end: The exclusive upper bound on occurrences.
            paused: True pauses the schedule until it is resumed, or edited without this argument.
                False makes an edit also end a pause made by `pause`.
            expires_after: How long after its due time an event is no longer delivered.
            overlap: "skip" drops an occurrence while some group has not finished the previous run.
            warn: Whether to log a warning if Django's workers will undo the change.

        Raises:
            TypeError: a datetime is naive.
            InvalidArgument: the schedule is invalid or would never occur.
            NotFound: no such topic.
            Overloaded: there are too many schedules.
        """
        check_name("topic", topic)
        payload = payload_of(payload, json)
        if len(payload) > MAX_SCHEDULE_PAYLOAD_BYTES:
            raise InvalidArgument(
                "a schedule's payload must have a length in bytes of at most"
                f" {MAX_SCHEDULE_PAYLOAD_BYTES}"
            )
        when = _timetable(
            cron,
            every,
            tz,
            gap,
            fold,
            start=self._time("start", start),
            end=self._time("end", end),
            jitter=jitter,
        )
        checked_key = None if key is None else check_key(key)
        raw_meta = encode_meta(meta or {})
        if len(raw_meta) > MAX_SCHEDULE_META_BYTES:
            raise InvalidArgument(
                f"a schedule's meta is {len(raw_meta)} bytes; at most {MAX_SCHEDULE_META_BYTES}"
                " are allowed"
            )
        runs = catch_up_of(catch_up), *schedule_runs(expires_after, overlap)
        spec = m.ScheduleSpec(topic, payload, checked_key, raw_meta, when, *runs)
        self._warn_of(when)
        request = m.PutSchedule(0, _check_schedule(name), spec, bool(paused), paused is False)
        reply = await self._cluster.call(request)
        if warn and reply.warning:
            log.warning("%s", reply.warning)
        return _schedule(reply.schedule)

    async def get(self, name: str) -> Schedule:
        """Return the schedule called `name`.

        Raises:
            NotFound: no such schedule.
        """
        checked = _check_schedule(name)
        return await self._schedule(m.GetSchedule(0, checked))

    async def list(self) -> AsyncIterator[Schedule]:
        """Iterate over all schedules in name order."""
        after = ""
        more = True
        while more:
            page = await self._cluster.call(m.ListSchedules(0, after))
            for schedule in page.schedules:
                yield _schedule(schedule)
                after = schedule.name
            more = page.more

    async def pause(self, name: str) -> Schedule:
        """Pause a schedule. Once this returns, no further run comes due until it is resumed.

        Runs that were due before are still delivered. A `ScheduleWarning` says what the pause could
        not do because a partition takes no writes.

        Raises:
            NotFound: no such schedule.
        """
        checked = _check_schedule(name)
        reply = await self._cluster.call(m.PauseSchedule(0, checked, paused=True))
        if reply.warning:
            warnings.warn(reply.warning, ScheduleWarning, stacklevel=2)
        return _schedule(reply.schedule)

    async def resume(self, name: str) -> Schedule:
        """Resume a paused schedule. Occurrences missed while paused are skipped.

        Raises:
            NotFound: no such schedule.
        """
        checked = _check_schedule(name)
        return await self._schedule(m.PauseSchedule(0, checked, paused=False))

    async def trigger(self, name: str) -> str:
        """Publish one event of a schedule now, even if it is paused, and return the event's id.

        The timetable is unchanged.

        Raises:
            NotFound: no such schedule.
            Conflict: the schedule has `overlap="skip"`, and its previous run is unfinished.
        """
        request = m.TriggerSchedule(0, _check_schedule(name), self._token())
        return (await self._cluster.call(request)).message_id

    async def delete(self, name: str, *, warn: bool = True) -> None:
        """Delete a schedule. Once this returns, none of its events fire.

        With `warn`, log a warning if Django's workers will restore the schedule.

        Raises:
            NotFound: no such schedule.
        """
        checked = _check_schedule(name)
        warning = await self._cluster.delete(m.DeleteSchedule(0, checked))
        if warn and warning:
            log.warning("%s", warning)

    async def preview(
        self,
        name: str | None = None,
        *,
        cron: str | None = None,
        every: Duration | None = None,
        tz: str | dt.tzinfo = "UTC",
        gap: str = AUTO,
        fold: str = AUTO,
        start: Time | None = None,
        end: Time | None = None,
        after: Time | None = None,
        count: int = 10,
    ) -> Sequence[int]:
        """Return the next `count` occurrences in epoch ms, without jitter.

        Pass the `name` of a stored schedule, or a rule as for `put`. The result lists occurrences
        later than `after`, which defaults to now.

        Raises:
            TypeError: both or neither of a name and a rule are given, or a datetime is naive.
            InvalidArgument: the rule is invalid.
            NotFound: no such schedule.
        """
        if (name is not None) == (cron is not None or every is not None):
            raise TypeError("pass either a schedule name or a rule (cron= or every=), not both")
        what: str | m.Timetable
        if name is None:
            what = _timetable(
                cron,
                every,
                tz,
                gap,
                fold,
                start=self._time("start", start),
                end=self._time("end", end),
                jitter=0,
            )
            self._warn_of(what)
        else:
            what = _check_schedule(name)
        after_ms = self._time("after", after)
        wanted = check_count("count", count, 1, MAX_PREVIEW)
        reply = await self._cluster.call(m.PreviewSchedule(0, what, after_ms, wanted))
        return reply.occurrences

    def _warn_of(self, when: m.Timetable) -> None:
        """Warn if a rule will not run at the times that it suggests."""
        of_interval = interval_warning(when.every_ms, when.tz, self._now_ms())
        if warning := of_interval or cron_warning(when.cron):
            warnings.warn(warning, ScheduleWarning, stacklevel=3)

    def _time(self, what: str, time: Time | None) -> int | None:
        return None if time is None else time_ms(what, time, self._now_ms)

    async def _schedule(self, request: m.Request[m.ScheduleReply]) -> Schedule:
        return _schedule((await self._cluster.call(request)).schedule)


def _timetable(
    cron: str | None,
    every: Duration | None,
    tz: str | dt.tzinfo,
    gap: str,
    fold: str,
    *,
    start: int | None,
    end: int | None,
    jitter: Duration,
) -> m.Timetable:
    return m.Timetable(
        cron=None if cron is None else check_text("cron", cron, MAX_CRON_CHARS),
        every_ms=None if every is None else span_ms("every", every, _SPAN_MAX_MS),
        tz=zone_name(tz),
        gap=check_text("gap", gap, 64),
        fold=check_text("fold", fold, 64),
        start_ms=start,
        end_ms=end,
        jitter_ms=span_ms("jitter", jitter, _SPAN_MAX_MS),
    )


def catch_up_of(value: Duration) -> str | int:
    """Check the argument `catch_up`, and return a policy's name or an age in ms."""
    if isinstance(value, str) and value.isalpha():
        if value not in _CATCH_UPS:
            raise InvalidArgument(
                f"catch_up must be one of {', '.join(_CATCH_UPS)}, or seconds, not {value[:64]!r}"
            )
        return value
    return span_ms("catch_up", value, _SPAN_MAX_MS)


def _check_schedule(name: str) -> str:
    check_name("schedule", name)
    if len(name) > MAX_SCHEDULE_NAME_CHARS:
        raise InvalidArgument(
            f"a schedule name may have at most {MAX_SCHEDULE_NAME_CHARS} characters, not"
            f" {len(name)}"
        )
    return name


def _schedule(found: m.Schedule) -> Schedule:
    spec = found.spec
    when = found.spec.timetable
    catch_up = spec.catch_up
    return Schedule(
        name=found.name,
        topic=spec.topic,
        payload=spec.payload,
        key=spec.key,
        meta=decode_meta(spec.meta),
        cron=when.cron,
        every=None if when.every_ms is None else when.every_ms / 1000,
        tz=when.tz,
        gap=when.gap,
        fold=when.fold,
        catch_up=catch_up if isinstance(catch_up, str) else catch_up / 1000,
        jitter=when.jitter_ms / 1000,
        start_ts=when.start_ms,
        end_ts=when.end_ms,
        paused=found.paused,
        generation=found.generation,
        put_ts=found.put_ms,
        next_ts=found.next_ms,
        expires_after=None if spec.expires_after_ms is None else spec.expires_after_ms / 1000,
        overlap="skip" if spec.skip_overlap else "allow",
    )
