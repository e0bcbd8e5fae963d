"""The text and JSON formats of the node's log. In neither can a client's text forge a line."""

import json
import logging

from chronosdb.wire.text import printable


class TextLines(logging.Formatter):
    """Formats each log record as one line, with control characters escaped.

    A traceback follows on indented lines, because an exception's text may come from a client too.
    """

    def __init__(self, worker: str) -> None:
        super().__init__()
        self._prefix = f"{worker} " if worker else ""

    def format(self, record: logging.LogRecord) -> str:
        head = f"{self.formatTime(record)} {record.levelname:<7} {self._prefix}{record.name}"
        lines = [f"{head}: {record.getMessage()}"]
        if record.exc_info:
            lines += self.formatException(record.exc_info).split("\n")
        return "\n  ".join(map(printable, lines))


class JsonLines(logging.Formatter):
    """Formats each log record as one line of JSON."""

    def __init__(self, worker: str) -> None:
        super().__init__()
        self._labels = {"worker": worker} if worker else {}

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "ts": self.formatTime(record, "%Y-%m-%dT%H:%M:%S%z"),
            "level": record.levelname.lower(),
            **self._labels,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)
