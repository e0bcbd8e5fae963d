"""Describes an exception for a nack, within size limits. A long text loses its middle."""

import sysconfig
from pathlib import Path
from traceback import TracebackException, walk_tb
from types import FrameType, TracebackType
from typing import Final

from chronosdb.wire.limits import MAX_LABEL_CHARS, MAX_REASON_CHARS, MAX_TRACEBACK_CHARS
from chronosdb.wire.messages import ErrorTrace

#: One frame or message of a traceback, so that a huge message cannot displace the frames.
_ENTRY_CHARS: Final = 2048
_OMITTED: Final = "\n[...]\n"


def trace_of(error: BaseException) -> ErrorTrace:
    """Describe an exception, with its traceback."""
    entries = TracebackException.from_exception(error).format()
    text = "".join(_shortened(entry, _ENTRY_CHARS) for entry in entries)
    return error_trace(type(error), error.__traceback__, text)


def error_trace(
    kind: type[BaseException], traceback: TracebackType | None, text: str = ""
) -> ErrorTrace:
    """Describe an exception by its type and its place, with `text` as its traceback.

    The place is the innermost frame of the application's own code.
    """
    prefix = "" if kind.__module__ in {"builtins", "__main__"} else f"{kind.__module__}."
    place = ""
    if frames := list(walk_tb(traceback)):
        frame, line = min(reversed(frames), key=lambda one: _foreignness(one[0]))
        place = f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}"
    return bounded_trace(prefix + kind.__qualname__, place, text)


def bounded_trace(error_type: str, error_place: str, traceback: str) -> ErrorTrace:
    """Fit the fields of a trace into their limits."""
    return ErrorTrace(
        _valid(error_type[-MAX_LABEL_CHARS:]),
        _valid(error_place[-MAX_LABEL_CHARS:]),
        _valid(_shortened(traceback, MAX_TRACEBACK_CHARS)),
    )


def bounded_reason(reason: str, trace: ErrorTrace | None) -> tuple[str, ErrorTrace | None]:
    """Fit a nack's reason into its limit, and return it with the trace.

    A reason that is too long is also kept as the traceback, if there is none.
    """
    trace = trace or ErrorTrace()
    if len(reason) > MAX_REASON_CHARS and not trace.traceback:
        trace = bounded_trace(trace.error_type, trace.error_place, reason)
    return _valid(reason[:MAX_REASON_CHARS]), None if trace == ErrorTrace() else trace


def _shortened(text: str, limit: int) -> str:
    """Cut the middle out of a long text, at line breaks where there are any."""
    if len(text) <= limit:
        return text
    head = text[: limit // 4]
    tail = text[limit // 4 + len(_OMITTED) - limit :]
    return (head.rpartition("\n")[0] or head) + _OMITTED + (tail.partition("\n")[2] or tail)


def _valid(text: str) -> str:
    return text.encode(errors="replace").decode()


def _foreignness(frame: FrameType) -> int:
    """Rank a frame by how unlikely it is to be the application's own code.

    The ranks are 0 for the application, 1 for an installed package, 2 for the standard library and
    3 for ChronosDB.
    """
    if str(frame.f_globals.get("__name__")).startswith("chronosdb."):
        return 3
    path = Path(frame.f_code.co_filename)
    if not {"site-packages", "dist-packages"}.isdisjoint(path.parts):
        return 1
    is_frozen = path.name.startswith("<frozen ")
    return 2 if is_frozen or path.is_relative_to(sysconfig.get_path("stdlib")) else 0
