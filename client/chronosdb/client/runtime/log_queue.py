"""Logging that does not block the process when nobody reads its output.

That happens when a container runtime stalls, for example.
"""

import logging
import os
import select
import sys
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from functools import cache
from itertools import count
from typing import Final

AUDIT_LOGGER: Final = "chronosdb.audit"
#: Callers wait for their lines to be written, for at most this long in each second. Lines are then
#: rarely still queued when the process is killed.
_WAIT_S: Final = 0.02
#: At exit, wait this long for the queued lines to be written.
_FLUSH_S: Final = 1.0


@dataclass(slots=True)
class _Lines:
    """A bounded queue of numbered lines of one kind.

    When it is full, the oldest are dropped, so that the last lines before a failure remain.
    """

    name: str
    limit_bytes: int
    queue: deque[tuple[int, bytes]] = field(default_factory=deque)
    nbytes: int = 0
    dropped: int = 0
    reported: int = 0

    def add(self, number: int, line: bytes) -> None:
        self.queue.append((number, line))
        self.nbytes += len(line)
        while self.nbytes > self.limit_bytes and len(self.queue) > 1:
            self.take()
            self.dropped += 1

    def take(self) -> bytes:
        _, line = self.queue.popleft()
        self.nbytes -= len(line)
        return line


class LogQueue(logging.Handler):
    """Writes to a file descriptor from a thread, through bounded queues.

    Audit records have their own queue, so other lines cannot displace them. The output says how
    many lines were dropped. The standard library's classes would not do: its QueueListener blocks
    at exit, and on a full queue its QueueHandler prints a traceback to the same stalled stream.
    """

    def __init__(self, fd: int, limit_bytes: int = 4 * 1024 * 1024) -> None:
        super().__init__()
        self._fd = fd
        self._limit_bytes = limit_bytes
        self._numbers = count()
        self._second = 0
        self._waited_s = 0.0
        self._start()

    def _start(self) -> None:
        self._pid = os.getpid()
        self.lines = _Lines("log lines", self._limit_bytes)
        self.audit = _Lines("audit records", 4 * self._limit_bytes)
        self._writing = b""
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="chronosdb-log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record."""
        try:
            self.write(self.format(record), is_audit=record.name == AUDIT_LOGGER)
        except Exception as error:  # noqa: BLE001 - logging must not fail its caller
            self.write(self._warning(f"a record of {record.name} cannot be formatted: {error!r}"))

    def write(self, text: str, *, is_audit: bool = False) -> None:
        """Queue text that needs no formatting."""
        if self._pid != os.getpid():  # A forked child has no thread.
            self._start()
        began_s = time.monotonic()
        with self._changed:
            if int(began_s) != self._second:
                self._second = int(began_s)
                self._waited_s = 0.0
            was_idle = self._is_idle()
            (self.audit if is_audit else self.lines).add(next(self._numbers), _encoded(text))
            self._changed.notify_all()
            if was_idle and self._waited_s < _WAIT_S:
                self._changed.wait_for(self._is_idle, _WAIT_S - self._waited_s)
                self._waited_s += time.monotonic() - began_s

    def flush(self) -> None:
        """Wait a moment for the queued lines to be written."""
        if self._pid == os.getpid():
            with self._changed:
                self._changed.wait_for(self._is_idle, _FLUSH_S)

    def take_unwritten(self) -> bytes:
        """Remove and return the lines that are not written yet."""
        with self._changed:
            parts = [self._writing, self._gap()]
            self._writing = b""
            while (lines := self._oldest()) is not None:
                parts.append(lines.take())
            return b"".join(parts)

    def _is_idle(self) -> bool:
        return not (self._writing or self.lines.queue or self.audit.queue)

    def _oldest(self) -> _Lines | None:
        """Return the queue that has the oldest line, or None if both are empty."""
        waiting = (lines for lines in (self.lines, self.audit) if lines.queue)
        return min(waiting, key=lambda lines: lines.queue[0][0], default=None)

    def _gap(self) -> bytes:
        """Return warnings about the dropped lines that have not been reported yet."""
        cause = "were dropped, because standard error did not take them"
        return b"".join(
            _encoded(self._warning(f"{lines.dropped - lines.reported} {lines.name} {cause}"))
            for lines in (self.lines, self.audit)
            if lines.dropped > lines.reported
        )

    def _warning(self, text: str) -> str:
        return self.format(logging.LogRecord(__name__, logging.WARNING, "", 0, text, None, None))

    def _run(self) -> None:
        """In the thread: write the queued lines in order, forever."""
        while True:
            with self._changed:
                self._writing = b""
                self._changed.notify_all()
                while (lines := self._oldest()) is None:
                    self._changed.wait()
                dropped = self.lines.dropped, self.audit.dropped
                self._writing = data = self._gap() + lines.take()
            try:
                _write_all(self._fd, data)
            except OSError:
                with self._changed:
                    lines.dropped += 1
            else:
                self.lines.reported, self.audit.reported = dropped


def stderr_handler() -> logging.Handler:
    """Return a handler for standard error that never blocks for long."""
    stream = sys.__stderr__
    if stream is None or sys.stderr is not stream:  # The application redirects it.
        return logging.StreamHandler()
    return _queue_of(stream.fileno())


def print_error(text: str) -> None:
    """Write to standard error, through its queue if `stderr_handler` has made one."""
    if _queue_of.cache_info().currsize and isinstance(queue := stderr_handler(), LogQueue):
        queue.write(text)
        queue.flush()
    else:
        sys.stderr.write(f"{text}\n")


_queue_of = cache(LogQueue)


def _encoded(text: str) -> bytes:
    return f"{text}\n".encode(errors="backslashreplace")


def _write_all(fd: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:  # Another process has made the shared pipe non-blocking.
            select.select([], [fd], [])
