"""Parsing of time zones. Rules come from the `tzdata` package, so that all hosts agree."""

import datetime as dt
import difflib
import re
from functools import cache
from importlib.resources import files
from typing import Final
from zoneinfo import ZoneInfo

import tzdata

from chronosdb.wire.errors import InvalidArgument
from chronosdb.wire.text import quoted

_OFFSET: Final = re.compile(
    r"(?:utc|gmt)? ?([+-])([01]\d|2[0-3]|\d(?!\d))(?::?([0-5]\d)(?::?([0-5]\d))?)?", re.ASCII
)
_MAX_NAME_CHARS: Final = 64
_HOUR_MS: Final = 3_600_000


def parse_zone(text: str) -> dt.tzinfo:
    """Parse an IANA name in any case ("europe/berlin"), "UTC", "Z" or an offset ("+02:00").

    Raises:
        InvalidArgument: there is no such zone.
    """
    return parse_offset(text) or _load(zone_name(text))


def parse_offset(text: str) -> dt.timezone | None:
    """Parse a fixed offset such as "Z", "UTC", "+02:00" or "GMT-5"; return None for other text."""
    text = text.strip().lower()
    if text in {"z", "utc", "gmt"}:
        return dt.UTC
    match = _OFFSET.fullmatch(text)
    if match is None:
        return None
    sign, hours, minutes, seconds = match.groups("0")
    offset = dt.timedelta(hours=int(hours), minutes=int(minutes), seconds=int(seconds))
    return dt.timezone(-offset if sign == "-" else offset)


def zone_name(zone: str | dt.tzinfo) -> str:
    """Return the IANA spelling of a zone given by name, as a `ZoneInfo` or as `datetime.UTC`.

    Raises:
        InvalidArgument: the zone has no IANA name. This includes fixed offsets other than UTC.
    """
    if isinstance(zone, dt.timezone):
        # Drop the label: `astimezone()` calls +01:00 "CET", the name of a zone with summer time.
        zone = dt.timezone(zone.utcoffset(None))
    text = str(zone).strip()
    wanted = text[:_MAX_NAME_CHARS].lower().replace(" ", "_")
    if wanted in _names():
        return _names()[wanted]
    if parse_offset(text) == dt.UTC:
        return "UTC"
    raise InvalidArgument(
        f"there is no time zone {quoted(text)}; use an IANA name such as"
        f' {_suggestion(wanted, parse_offset(text))}, or "UTC"'
    )


def _suggestion(wanted: str, offset: dt.timezone | None) -> str:
    """Name the zone that an unknown name, or an offset, most likely stands for."""
    if offset is not None:
        hours = offset.utcoffset(None).total_seconds() / 3600
        if fixed := _names().get(f"etc/gmt{-hours:+g}"):
            return f'"{fixed}" (which is {offset} all year: these names reverse the sign)'
    # A name that resembles an offset has the opposite sign.
    names = [name for name in _names() if not re.search(r"gmt[+-]", name)]
    similar = [name for name in names if name.endswith(f"/{wanted}")]
    similar = similar or difflib.get_close_matches(wanted, names, n=1, cutoff=0.85)
    return f'"{_names()[similar[0]]}"' if similar else '"Europe/Paris"'


def interval_warning(every_ms: int | None, zone: str, now_ms: int) -> str | None:
    """Return a warning if an interval's local times will move within a year, as the clocks change."""
    if every_ms is None or every_ms <= _HOUR_MS or zone.lower() not in _names():
        return None
    rules = _load(zone_name(zone))
    now_s = min(max(0, now_ms // 1000), 10**11)
    weeks = (dt.datetime.fromtimestamp(now_s + week * 604_800, rules) for week in range(53))
    if len({time.utcoffset() for time in weeks}) == 1:
        return None
    return (
        f"an interval ignores the time zone {zone!r}, so its local time moves when the clocks"
        ' change: use a cron expression, such as "0 9 * * *", or omit the zone'
    )


@cache
def _names() -> dict[str, str]:
    """Return all IANA names, keyed by their lower-case form."""
    return {name.lower(): name for name in (files(tzdata) / "zones").read_text("ascii").split()}


@cache
def _load(name: str) -> ZoneInfo:
    with (files(tzdata) / "zoneinfo" / name).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)
