"""Collects what nodes and workers log about repeated jobs, from the text that an operator reads."""

import logging
import re
from contextlib import contextmanager
from datetime import datetime
from typing import NamedTuple

_LINE = re.compile(r"(?:run again|left out of this log): reason=(\w+)(?: topic=\S+ group=(\S+))?")
_STAMP = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d+")
_CLOCK_ERROR = "the test has set this clock's error, in seconds: "


class Reason(NamedTuple):
    """One log line."""

    at_s: float
    name: str
    #: None if the line only says how many jobs were left out.
    group: str | None = None
    ids: frozenset[str] = frozenset()
    #: Whether it stands for no other jobs than `ids`.
    is_complete: bool = False
    #: Whether it says that the jobs will run again, as a node does, and not only that they may.
    is_certain: bool = False


def parse(at_s, text):
    """Return the reason that a line gives, or None."""
    if not (found := _LINE.search(text)):
        return None
    ids = re.findall(r"'([^']*)'", text.partition(" ids=")[2])
    is_complete = f" count={len(ids)} " in text
    return Reason(at_s, *found.groups(), frozenset(ids), is_complete, "will run again" in text)


@contextmanager
def collecting(take, now_s):
    """Pass the reasons that this process logs to `take`."""

    class Collector(logging.Handler):
        def emit(self, record):
            if "reason=" in (text := record.getMessage()) and (reason := parse(now_s(), text)):
                take(reason)

    collector = Collector()
    loggers = [
        logging.getLogger(f"chronosdb.{one}") for one in ("node.repeats", "worker", "client")
    ]
    levels = [one.level for one in loggers]
    for logger in loggers:
        logger.addHandler(collector)
        logger.setLevel(logging.INFO)
    try:
        yield
    finally:
        for logger, level in zip(loggers, levels, strict=True):
            logger.removeHandler(collector)
            logger.setLevel(level)


def note_clock_error(log, error_s):
    """Note in a log that the times of its further lines are wrong by `error_s`."""
    with log.open("a") as file:
        file.write(f"{_CLOCK_ERROR}{error_s}\n")


def in_files(folder, start_ms):
    """Yield the reasons in the logs of real processes."""
    for path in folder.rglob("*.log"):
        zero_s = start_ms / 1000
        for line in path.read_text(errors="replace").splitlines():
            if line.startswith(_CLOCK_ERROR):
                zero_s = start_ms / 1000 + float(line.removeprefix(_CLOCK_ERROR))
            elif _LINE.search(line) and (stamp := _STAMP.search(line)):
                yield parse(datetime.fromisoformat(stamp[0]).timestamp() - zero_s, line)
