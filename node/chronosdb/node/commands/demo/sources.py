"""The demo's input records, and how they are read from a log file with timestamped lines."""

import datetime as dt
import gzip
import re
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

_TEXT_CHARS_MAX: Final = 4096
_ID_PART_CHARS: Final = 60
_ISO_TIME: Final = re.compile(
    r"(\d{4}-\d\d-\d\d)[ T]{1,2}(\d\d:\d\d:\d\d(?:[.,]\d{1,6})?) ?(Z|[+-]\d\d:?\d\d)?"
)
_WEB_TIME: Final = re.compile(r"\d\d/[A-Z][a-z]{2}/\d{4}:\d\d:\d\d:\d\d [+-]\d{4}")
#: A timestamp beyond this column is treated as message content.
_TIME_WITHIN_CHARS: Final = 100


@dataclass(frozen=True, slots=True)
class Twist:
    """What happens to an event: it is cancelled or extended while pending, or fails once."""

    kind: Literal["cancel", "extend", "fail"]
    text: str


@dataclass(frozen=True, slots=True)
class Entry:
    """A timestamped input record."""

    #: Unique within the source, and stable across reads.
    id: str
    #: The record's timestamp in epoch ms.
    recorded_ms: int
    text: str
    twist: Twist | None = None


class NoInput(Exception):
    """A file has no usable records."""


def read_file(path: Path) -> list[Entry]:
    """Read the records of one file, sorted by timestamp.

    Raises:
        NoInput: the file is unreadable or has fewer than two records.
    """
    entries = sorted(parse_log(_id_part(path), _read_text(path)), key=lambda e: e.recorded_ms)
    if len(entries) < 2:
        raise NoInput(
            f"{path} needs at least two lines that start with a timestamp such as 2026-01-31"
            " 08:00:00 or 31/Jan/2026:08:00:00 +0000"
        )
    return entries


def parse_log(name: str, text: str) -> Iterator[Entry]:
    """Parse a log into records. A line without a timestamp continues the previous record."""
    entry: Entry | None = None
    for number, line in enumerate(text.splitlines(), 1):
        recorded_ms = _time_in(line[:_TIME_WITHIN_CHARS])
        if recorded_ms is not None:
            if entry is not None:
                yield entry
            entry = Entry(f"{name}:{number}", recorded_ms, line[:_TEXT_CHARS_MAX])
        elif entry is not None and line.strip():
            text = f"{entry.text}\n{line}"[:_TEXT_CHARS_MAX]
            entry = Entry(entry.id, entry.recorded_ms, text)
    if entry is not None:
        yield entry


def _id_part(path: Path) -> str:
    """Return the last characters of the file's name as ASCII, to form part of a message id."""
    return path.name.encode("ascii", "replace").decode()[-_ID_PART_CHARS:]


def _read_text(path: Path) -> str:
    """Return a log's text, or "" if it cannot be read or decompressed."""
    try:
        content = path.read_bytes()
        if path.suffix == ".gz":
            content = gzip.decompress(content)
    except OSError, EOFError, zlib.error:
        return ""
    return content.decode(errors="replace")


def _time_in(text: str) -> int | None:
    """Find a timestamp in `text` and return epoch ms. Without a zone, assume local time."""
    if found := _ISO_TIME.search(text):
        date, time, zone = found.groups()
        when = f"{date}T{time.replace(',', '.')}{zone or ''}"
        return _epoch_ms(lambda: dt.datetime.fromisoformat(when))
    if found := _WEB_TIME.search(text):
        return _epoch_ms(lambda: dt.datetime.strptime(found[0], "%d/%b/%Y:%H:%M:%S %z"))
    return None


def _epoch_ms(parse: Callable[[], dt.datetime]) -> int | None:
    """Call `parse` to get a datetime, and convert it to epoch ms. Return None if it is invalid."""
    try:
        return round(parse().timestamp() * 1000)
    except ValueError, OverflowError:
        return None
