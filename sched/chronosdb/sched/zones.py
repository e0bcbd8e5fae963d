"""Time zones, loaded only from the `tzdata` package.

By default `zoneinfo` prefers the host's files, which differ between hosts and can change at run
time. Nodes with the same tzdata release agree on local times; cluster status compares their
releases.
"""

from functools import cache
from importlib.resources import files
from typing import Final
from zoneinfo import ZoneInfo

import tzdata

from chronosdb.sched.errors import RecurrenceError

#: The release of the IANA database, such as "2026a".
RELEASE: Final[str] = tzdata.IANA_VERSION
_SHOWN_CHARS: Final = 64


@cache
def zone_names() -> frozenset[str]:
    """Return all known IANA time zone names."""
    return frozenset(files(tzdata).joinpath("zones").read_text("ascii").split())


def zone(name: str) -> ZoneInfo:
    """Load a time zone by IANA name, such as "Europe/Paris". Raises RecurrenceError if unknown."""
    # Validate first, so that user input never becomes an arbitrary path.
    if name not in zone_names():
        raise RecurrenceError(
            f"there is no time zone {name[:_SHOWN_CHARS]!r}; use an IANA name such as 'Europe/Paris' or"
            f" 'UTC' (tzdata {RELEASE})"
        )
    return _load(name)


@cache
def _load(name: str) -> ZoneInfo:
    with files(tzdata).joinpath("zoneinfo", *name.split("/")).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)
