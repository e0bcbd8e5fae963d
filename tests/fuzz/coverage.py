"""Measure coverage as arcs: pairs of consecutively executed lines."""

import sys
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, Final

#: An upper bound on the line numbers in a file.
_LINES: Final = 1 << 14


class Arcs:
    """A context manager that collects the arcs executed in selected files.

    It uses `sys.settrace`, which slows those files down about tenfold. C code (msgspec, numpy) is
    invisible, so targets also return a *feature* that describes the outcome.
    """

    def __init__(self, is_ours: Callable[[str], bool]) -> None:
        self._is_ours = is_ours
        self.found: set[int] = set()
        #: An id for each traced function, and None for untraced ones.
        self._codes: dict[CodeType, int | None] = {}
        self._before = 0

    def __enter__(self) -> None:
        self.found = set()
        self._before = 0
        self._tracer = sys.gettrace()
        sys.settrace(self._call)

    def __exit__(self, *_: object) -> None:
        sys.settrace(self._tracer)

    def _call(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        code = frame.f_code
        if code not in self._codes:
            self._codes[code] = len(self._codes) if self._is_ours(code.co_filename) else None
        return None if self._codes[code] is None else self._line

    def _line(self, frame: FrameType, event: str, _argument: Any) -> Any:
        if event == "line":
            here = (self._codes[frame.f_code] or 0) * _LINES + frame.f_lineno
            self.found.add(self._before << 40 | here)
            self._before = here
        return self._line


def in_product(path: str) -> bool:
    """Return whether a path is ChronosDB source code."""
    return "/chronosdb/" in path and "site-packages" not in path
