"""Sources of timestamped records for the demo.

A source is a git history or any text file with a timestamp near the start of its lines, such as a
package manager log or a web server's access log.
"""

from __future__ import annotations

import datetime as dt
import gzip
import re
import shutil
import subprocess
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

#: Package manager log names. Rotated files add .1, .2.gz and so on.
_PACKAGE_LOGS: Final = ("dpkg.log", "dnf.rpm.log", "pacman.log", "zypp/history", "apt/history.log")
#: A source with fewer records is used only if there is no larger one.
_ENOUGH_RECORDS: Final = 50
_TEXT_CHARS_MAX: Final = 4096
_ID_PART_CHARS: Final = 60
#: Output per commit: NUL, timestamp, tab and title, then one line per file.
_GIT_LOG: Final = (
    *("log", "--max-count=5000", "--name-status"),
    "--format=%x00%ct%x09%cI %h %an: %s",
)
_ISO_TIME: Final = re.compile(
    r"(\d{4}-\d\d-\d\d)[ T]{1,2}(\d\d:\d\d:\d\d(?:[.,]\d{1,6})?) ?(Z|[+-]\d\d:?\d\d)?"
)
_WEB_TIME: Final = re.compile(r"\d\d/[A-Z][a-z]{2}/\d{4}:\d\d:\d\d:\d\d [+-]\d{4}")
#: A timestamp beyond this column is treated as message content.
_TIME_WITHIN_CHARS: Final = 100


@dataclass(frozen=True, slots=True)
class Entry:
    """A timestamped input record."""

    #: Unique within the source, and stable across reads.
    id: str
    #: The record's timestamp in epoch ms.
    recorded_ms: int
    text: str


@dataclass(frozen=True, slots=True)
class Source:
    """A named list of input records."""

    name: str
    #: Sorted by timestamp.
    entries: list[Entry]


class NoInput(Exception):
    """No usable input was found. The message names the places searched."""


def find_source(log_dir: Path, repositories: Iterable[Path]) -> Source:
    """Return the first source with enough records: a package manager log or a git history.

    Raises:
        NoInput: no source has at least two records.
    """
    best: Source | None = None
    for read in _candidates(log_dir, repositories):
        source = read()
        if len(source.entries) >= _ENOUGH_RECORDS:
            return source
        if best is None or len(source.entries) > len(best.entries):
            best = source
    if best is None or len(best.entries) < 2:
        raise NoInput(
            f"found no package manager log in {log_dir} and no git history; pass a file whose"
            " lines start with a timestamp: --input FILE"
        )
    return best


def read_file(path: Path) -> Source:
    """Read the records of one file.

    Raises:
        NoInput: the file is unreadable or has fewer than two records.
    """
    source = _read_logs(str(path), [path])
    if len(source.entries) < 2:
        raise NoInput(
            f"{path} needs at least two lines that start with a timestamp such as 2026-01-31"
            " 08:00:00 or 31/Jan/2026:08:00:00 +0000"
        )
    return source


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


def parse_git(output: str) -> Iterator[Entry]:
    """Yield one record per commit and one per changed file, all at the commit's time."""
    for commit in output.split("\0")[1:]:
        head, *files = filter(None, commit.splitlines())
        seconds, _, title = head.partition("\t")
        when, commit_id, _ = title.split(" ", 2)
        for number, text in enumerate((title, *(f"{when} {commit_id} {file}" for file in files))):
            yield Entry(f"{commit_id}.{number}", int(seconds) * 1000, text[:_TEXT_CHARS_MAX])


def _candidates(log_dir: Path, repositories: Iterable[Path]) -> Iterator[Callable[[], Source]]:
    for name in _PACKAGE_LOGS:
        paths = sorted(log_dir.glob(f"{name}*"))
        if paths:
            yield partial(_read_logs, str(log_dir / name), paths)
    for directory in repositories:
        yield partial(_read_git, directory)


def _read_logs(name: str, paths: Iterable[Path]) -> Source:
    entries = [entry for path in paths for entry in parse_log(_id_part(path), _read_text(path))]
    return _in_order(name, entries)


def _id_part(path: Path) -> str:
    """Return the last characters of the file's name as ASCII, to form part of a message id."""
    return path.name.encode("ascii", "replace").decode()[-_ID_PART_CHARS:]


def _read_git(directory: Path) -> Source:
    """Read the history of the repository containing `directory`; empty if there is none."""
    git = shutil.which("git")
    if git is None:
        return Source("git", [])
    command = (git, "-C", str(directory), *_GIT_LOG)
    found = subprocess.run(command, capture_output=True, check=False, text=True, errors="replace")  # noqa: S603 - no shell, no untrusted input
    return _in_order(f"the git history of {directory}", parse_git(found.stdout))


def _in_order(name: str, entries: Iterable[Entry]) -> Source:
    return Source(name, sorted(entries, key=lambda entry: entry.recorded_ms))


def _read_text(path: Path) -> str:
    """Return a log's text, or "" if it cannot be read or decompressed."""
    try:
        content = path.read_bytes()
        if path.suffix == ".gz":
            content = gzip.decompress(content)
    except (OSError, EOFError, zlib.error):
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
    except (ValueError, OverflowError):
        return None
