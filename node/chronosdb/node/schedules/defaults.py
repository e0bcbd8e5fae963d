"""Completes a schedule definition from defaults and from the definition that it replaces."""

from contextlib import suppress

from msgspec.structs import replace

from chronosdb.common.cron_spellings import standard_cron
from chronosdb.node.schedules.schedule import Plan
from chronosdb.raft import ScheduleInfo
from chronosdb.wire import messages as m
from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.messages.schedules import AUTO


def complete_spec(
    spec: m.ScheduleSpec, replaced: ScheduleInfo | None, now_ms: int
) -> m.ScheduleSpec:
    """Return the definition to store. An edit that keeps the interval also keeps its phase."""
    stored = None
    if replaced is not None:
        with suppress(InvalidArgument):
            stored = Plan.of(replaced)
    timetable = complete_timetable(spec.timetable, stored.spec.timetable if stored else None)
    spec = replace(spec, timetable=timetable)
    if stored is None or spec == stored.spec or timetable.start_ms is not None:
        return spec
    every_ms = stored.rule.every_ms
    start_ms = stored.rule.start_ms
    # A start more than one interval away was explicit, and the new definition has removed it.
    if every_ms is None or every_ms != timetable.every_ms or start_ms > now_ms + every_ms:
        return spec
    return replace(spec, timetable=replace(timetable, start_ms=start_ms))


def complete_timetable(given: m.Timetable, stored: m.Timetable | None = None) -> m.Timetable:
    """Translate the cron expression into standard syntax, and resolve `AUTO` policies.

    A stored rule is always accepted again, because applications put their schedules at every start.

    Raises:
        InvalidArgument: a new rule would not run at the times that it suggests.
    """
    if stored is None or _rule(given) != _rule(stored):
        given = _checked(given)
    gap, fold = _crontab_policy(given.cron)
    if stored is not None and (stored.gap, stored.fold) != _crontab_policy(stored.cron):
        gap = stored.gap
        fold = stored.fold
    return replace(
        given,
        gap=gap if given.gap == AUTO else given.gap,
        fold=fold if given.fold == AUTO else given.fold,
    )


def keeps_times(timetable: m.Timetable, replaced: ScheduleInfo | None) -> bool:
    """Tell whether a completed timetable is that of the schedule that it replaces."""
    if replaced is not None:
        with suppress(InvalidArgument):
            stored = Plan(replaced)
            before = stored.spec.timetable
            return timetable in (before, replace(before, start_ms=stored.rule.start_ms))
    return False


def _rule(timetable: m.Timetable) -> tuple[str | None, int | None, str]:
    return timetable.cron, timetable.every_ms, timetable.tz


def _checked(timetable: m.Timetable) -> m.Timetable:
    if timetable.cron is not None:
        return replace(timetable, cron=standard_cron(timetable.cron))
    return timetable


def _crontab_policy(cron: str | None) -> tuple[str, str]:
    """Return the `gap` and `fold` policies that handle clock changes as a crontab does.

    A job at a fixed time runs once on every day. A job with a wildcard minute or hour keeps running
    by the new time.
    """
    if cron is None:
        return "skip", "first"  # Intervals ignore both.
    wildcard = any(field.startswith("*") for field in cron.split()[-5:-3])
    return ("skip", "both") if wildcard else ("shift", "first")
