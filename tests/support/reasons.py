"""Collects what nodes and workers log about repeated jobs, from the text that an operator reads."""

import logging
import re
from contextlib import contextmanager
from datetime import datetime
from typing import NamedTuple

_LINE = re.compile(r"(?:run again|left out of this log): reason=(\w+)(?: topic=\S+ group=(\S+))?")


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


def in_files(folder, start_ms):
    """Yield the reasons in the logs of real processes."""
    for path in folder.rglob("*.log"):
        for line in filter(_LINE.search, path.read_text(errors="replace").splitlines()):
            if stamp := re.search(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d+", line):
                yield parse(datetime.fromisoformat(stamp[0]).timestamp() - start_ms / 1000, line)
