"""What the command line says about how to read an event file."""

import datetime as dt
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

META_PREFIX: Final = "meta."


@dataclass(frozen=True, kw_only=True)
class ReadOptions:
    """The options of `chronos publish` that decide what a file means."""

    topic: str = ""
    encoding: str | None = None
    #: Maps a column's title or a JSON field to another field, or to "" to ignore it.
    renames: Mapping[str, str] = field(default_factory=dict)
    #: The zone of times that have none.
    zone: dt.tzinfo | None = None
    #: "csv", "json" or "copy". Without it, text that COPY may have escaped is refused or reported.
    dialect: str | None = None
    #: Whether the columns that are no event fields form the payload.
    rest_as_payload: bool = False
    #: Whether an empty due time means now.
    empty_is_now: bool = False
    #: Reports something that is imported, but perhaps not as it was meant.
    warn: Callable[[str], object] = lambda _message: None

    def field_of(self, title: str) -> str:
        """Return the field that a title stands for, or "" if it is to be ignored."""
        name = _field_name(title)
        return self._renamed.get(name, name)

    @cached_property
    def _renamed(self) -> dict[str, str]:
        return {_field_name(title): _field_name(name) for title, name in self.renames.items()}


def _field_name(title: str) -> str:
    """Normalize a column title: "Expires At" and "expiresAt" become "expires_at"."""
    title = title.strip()
    if title.lower().startswith(META_PREFIX):
        return META_PREFIX + title[len(META_PREFIX) :]
    return re.sub(r"[\s-]+|(?<=[a-z])(?=[A-Z])", "_", title).lower()


DEFAULTS: Final = ReadOptions()
