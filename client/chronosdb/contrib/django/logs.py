"""A worker's default logging, and the failures that a project's logging would hide."""

import logging
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from django.conf import settings
from django.utils.log import AdminEmailHandler

_FORMAT: Final = logging.Formatter("%(asctime)s %(levelname)s %(message)s")


def configure(verbosity: int) -> None:
    """Log tasks and failures to stderr, unless the project configures logging itself."""
    root = logging.getLogger()
    if settings.LOGGING or root.handlers:
        return
    handler = _to_stderr()
    # A task's `logging.warning()` gives the root logger a handler, which would repeat each line.
    handler.addFilter(
        lambda record: (
            not any(
                getattr(one, "stream", None) is sys.stderr and record.levelno >= one.level
                for one in root.handlers
            )
        )
    )
    # With DEBUG, Django's own loggers print already.
    own = () if settings.DEBUG else ("django.tasks", "django.dispatch")
    for name in ("chronosdb", "django_tasks", *own):
        logging.getLogger(name).addHandler(handler)
        logging.getLogger(name).setLevel(logging.INFO if verbosity else logging.WARNING)


def print_if_hidden(logger: logging.Logger, level: int, text: str) -> None:
    """Print `text` and the current exception to stderr, if `logger` would write them nowhere."""
    record = logger.makeRecord(logger.name, level, __file__, 0, text, (), sys.exc_info())
    with suppress(Exception):  # A project's filter may expect a request.
        if _is_written(logger, record):
            return
    _to_stderr().handle(record)


def _is_written(logger: logging.Logger, record: logging.LogRecord) -> bool:
    """Tell whether a record would reach a log. Mail to the ADMINS, who may be none, is not one."""
    if not (logger.isEnabledFor(record.levelno) and logger.filter(record)):
        return False
    return any(
        record.levelno >= handler.level and handler.filter(record)
        for handler in _handlers(logger)
        if not isinstance(handler, logging.NullHandler | AdminEmailHandler)
    )


def _handlers(logger: logging.Logger) -> Iterator[logging.Handler]:
    if logging.lastResort and not logger.hasHandlers():
        yield logging.lastResort
    current: logging.Logger | None = logger
    while current:
        yield from current.handlers
        current = current.parent if current.propagate else None


def _to_stderr() -> logging.Handler:
    handler = logging.StreamHandler()
    handler.setFormatter(_FORMAT)
    return handler
