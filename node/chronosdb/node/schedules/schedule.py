"""One recurring schedule: its definition, its recurrence rule and the events it produces.

An event's id is "name/generation/occurrence": the schedule's name, its version number and the
occurrence time. Deduplication therefore stores each occurrence once, and never confuses the events
of different generations.
"""

from collections.abc import Mapping
from functools import cached_property, lru_cache
from itertools import takewhile
from typing import Final, cast

import msgspec

from chronosdb.raft import ScheduleInfo
from chronosdb.sched import CatchUp, Recurrence, RecurrenceError, Wanted, wanted
from chronosdb.sched.catch_up import GRACE_MS, latest
from chronosdb.sched.local_time import Fold, Gap
from chronosdb.wire import Row, partition_for
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument

#: Events are published this long before they occur: early enough that an fsync never delays them,
#: late enough that a change or pause has few events to cancel.
LEAD_MS: Final = 5_000
#: Limits per schedule and round; the byte limit is approximate.
_ROUND_OCCURRENCES: Final = 1_000
_ROUND_BYTES: Final = 256 * 1024
_CATCH_UP_MAX_MS: Final = 100 * 366 * 86_400_000
_ROW_BYTES: Final = 256
_HOUR_MS: Final = 3_600_000

_decode = msgspec.msgpack.Decoder(m.ScheduleSpec).decode
#: The number of fields that every stored definition has.
_BASE_FIELDS: Final = 6


class Plan:
    """A decoded schedule and its publishing progress."""

    def __init__(self, info: ScheduleInfo, next_ms: int | None = None) -> None:
        self.info = info
        self.spec = spec_of(info)
        self.catch_up = catch_up_of(self.spec)
        #: How early events are published. Whether a run would overlap is known only at its time.
        self.lead_ms = 0 if self.spec.skip_overlap else LEAD_MS
        #: The next occurrence to consider, or None. Invariant: all earlier ones were published, or
        #: skipped by the catch-up policy.
        self.next_ms = next_ms

    @classmethod
    def of(cls, info: ScheduleInfo) -> Plan:
        """Parse a stored schedule; raise InvalidArgument if this release cannot run it."""
        plan = cls(info)
        plan.next_ms = plan.first_after(info.done_ms)
        return plan

    @cached_property
    def rule(self) -> Recurrence:
        """The recurrence rule."""
        timetable = self.spec.timetable
        put_ms = self.info.put_ms
        if timetable.end_ms is not None:  # It may have been edited after its end.
            put_ms = min(put_ms, timetable.end_ms - (timetable.every_ms or 0))
        return rule_of(timetable, put_ms)

    def first_after(self, after_ms: int) -> int | None:
        """Return the first occurrence after a time. Schedules with one cron rule share the search."""
        timetable = self.spec.timetable
        if timetable.cron is None or after_ms < self.info.put_ms:
            return next(self.rule.after(after_ms), None)
        first = _first_by_cron(timetable, after_ms - after_ms % _HOUR_MS)
        return first if first is None or first > after_ms else _first_by_cron(timetable, after_ms)

    def last_ms(self, now_ms: int) -> int | None:
        """Return the latest past occurrence that this generation has handled, if any."""
        done_ms = self.info.done_ms
        if done_ms <= self.info.put_ms or self.first_after(done_ms - 1) != done_ms:
            return None
        return done_ms if done_ms <= now_ms else latest(self.rule, self.info.put_ms, now_ms)

    @property
    def wake_ms(self) -> int:
        """When to publish: halfway through the lead time, so that nearby events share a round."""
        assert self.next_ms is not None
        return self.next_ms - self.lead_ms // 2

    @property
    def mark(self) -> str:
        """The key under which progress is recorded: the schedule's name, "/" and version number."""
        return f"{self.info.name}/{self.info.generation}"

    @property
    def limit(self) -> int:
        """The maximum number of this schedule's events to publish in one pass of the scheduler."""
        row = row_bytes(self.spec.payload, self.spec.meta)
        return max(1, min(_ROUND_OCCURRENCES, _ROUND_BYTES // row))

    def is_near(self, now_ms: int) -> bool:
        """Return whether the next occurrence is due soon enough to publish now."""
        return self.next_ms is not None and self.next_ms <= now_ms + self.lead_ms

    def wanted(self, now_ms: int) -> Wanted:
        """Return the schedule's occurrences to publish now, up to the limit per scheduler pass."""
        until_ms = now_ms + self.lead_ms
        if self.next_ms is not None and now_ms - GRACE_MS <= self.next_ms <= until_ms:
            following = self.first_after(self.next_ms)
            if following is None or following > until_ms:
                return Wanted([self.next_ms], following)
        return wanted(
            self.rule,
            self.catch_up,
            done_ms=self.info.done_ms,
            now_ms=now_ms,
            until_ms=until_ms,
            limit=self.limit,
        )

    def passed_ms(self, following: int | None) -> int:  # noqa: ARG002
        """Return the least progress to record once `following` is next, even without an event."""
        return 0

    def row(self, occurrence: int) -> Row:
        """Build the event to publish for the scheduled time `occurrence`, as one row of a batch."""
        jitter = self.spec.timetable.jitter_ms
        due_ms = self.rule.due_ms(self.info.name, occurrence) if jitter else occurrence
        return self.event(self.message_id(occurrence), due_ms)

    def event(self, message_id: bytes, due_ms: int) -> Row:
        """Build an event with the schedule's content."""
        spec = self.spec
        expires_ms = None if spec.expires_after_ms is None else due_ms + spec.expires_after_ms
        return Row(message_id, due_ms, spec.key or b"", spec.meta, spec.payload, 0, expires_ms)

    def message_id(self, occurrence: int) -> bytes:
        """Return the event id for an occurrence."""
        return f"{self.mark}/{occurrence}".encode()

    def partition_of(self, message_id: bytes, partitions: int) -> int:
        """Return the partition of the event with this id."""
        return partition_for(self.spec.key, message_id, partitions)

    def possibly_pending(self, now_ms: int) -> list[int]:
        """Return the scheduled times whose events may have been published but not yet fired.

        The search does not rely on the clock alone, which may have been set back. Events are
        published at most LEAD_MS ahead, so the last published time shows how far the clock once
        got. Events due before that point have fired.
        """
        open_ms = max(now_ms, self.info.done_ms - LEAD_MS) - self.rule.jitter_ms - 1
        until_ms = max(self.info.done_ms, now_ms + LEAD_MS)
        return list(takewhile(lambda o: o <= until_ms, self.rule.after(open_ms)))


@lru_cache(maxsize=16_384)
def _first_by_cron(timetable: m.Timetable, after_ms: int) -> int | None:
    return next(rule_of(timetable, 0).after(after_ms), None)


def is_outdated(message_id: bytes, topic: str, schedules: Mapping[str, ScheduleInfo]) -> bool:
    """Tell whether an id is that of an occurrence whose schedule was changed or paused since."""
    name, *numbers = message_id.decode(errors="replace").split("/")
    if len(numbers) != 2 or not all(map(str.isdecimal, numbers)):
        return False
    if (info := schedules.get(name)) is None or info.topic != topic:
        return False
    return info.paused or numbers[0] != str(info.generation)


def row_bytes(*fields: bytes) -> int:
    """Return the approximate cost in memory of an event with these fields."""
    return _ROW_BYTES + sum(map(len, fields))


def encode_spec(spec: m.ScheduleSpec) -> bytes:
    """Encode a definition. Unused options are left out, so that it equals one stored without them."""
    has_options = spec.skip_overlap or spec.expires_after_ms is not None
    return msgspec.msgpack.encode(
        spec if has_options else msgspec.structs.astuple(spec)[:_BASE_FIELDS]
    )


def spec_of(info: ScheduleInfo) -> m.ScheduleSpec:
    """Decode a schedule's definition; raise InvalidArgument if this version cannot read it."""
    try:
        return _decode(info.definition)
    except msgspec.MsgspecError as error:
        raise InvalidArgument(f"schedule {info.name!r} cannot be read: {error}") from None


def rule_of(timetable: m.Timetable, put_ms: int) -> Recurrence:
    """Build a schedule's recurrence rule. `put_ms` is when the schedule was created or replaced.

    An interval without a start time first occurs one interval after `put_ms`.

    Raises:
        InvalidArgument: the timetable is invalid.
    """
    start_ms = timetable.start_ms
    if start_ms is None:
        start_ms = put_ms + (timetable.every_ms or 0)
    try:
        return Recurrence(
            start_ms=start_ms,
            cron=timetable.cron,
            every_ms=timetable.every_ms,
            tz=timetable.tz,
            # Recurrence validates these values.
            gap=cast("Gap", timetable.gap),
            fold=cast("Fold", timetable.fold),
            end_ms=timetable.end_ms,
            jitter_ms=timetable.jitter_ms,
        )
    except RecurrenceError as error:
        raise InvalidArgument(str(error)) from None


def catch_up_of(spec: m.ScheduleSpec) -> CatchUp:
    """Return the schedule's policy for missed occurrences, or raise InvalidArgument."""
    match spec.catch_up:
        case "all" | "latest" | "none":
            return spec.catch_up
        case int() if spec.catch_up <= _CATCH_UP_MAX_MS:
            return spec.catch_up
        case other:
            raise InvalidArgument(
                f"catch_up is {other!r}: it must be 'all', 'latest', 'none', or a maximum age of up to"
                f" {_CATCH_UP_MAX_MS} ms"
            )


def occurrence_of(message_id: str) -> int | None:
    """Return the time in an id that `Plan.message_id` has made, or None for that of a trigger."""
    _, generation, occurrence = message_id.split("/")
    return int(occurrence) if generation.isdecimal() else None
