"""Finds where the exception was raised for which a task is retried.

A child process sends only the frames of `Retry` itself. Those of its cause are in the traceback's text.
"""

import os
import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

#: An exception's indented frames, and then its qualified type.
_EXCEPTION: Final = re.compile(
    r"^Traceback \(most recent call last\):\n((?: .*\n)+)([^\s:]+)", re.MULTILINE
)
_FRAME: Final = re.compile(r'^  File "(.*)", line (\d{1,9}), in (.*)$', re.MULTILINE)
_OWN_FILES: Final = f"{Path(__file__).parents[2]}{os.sep}"


def traceback_of_cause(text: str, kind: type[BaseException]) -> Any:
    """Return as much as `error_trace` needs of the last such exception's traceback, or None."""
    found = [
        frames
        for frames, name in _EXCEPTION.findall(text)
        if name.rpartition(".")[2] == kind.__name__
    ]
    traceback = None
    for file, line, function in reversed(_FRAME.findall(found[-1] if found else "")):
        frame = SimpleNamespace(
            f_code=SimpleNamespace(co_filename=file, co_name=function),
            f_globals={"__name__": __name__ if file.startswith(_OWN_FILES) else ""},
        )
        traceback = SimpleNamespace(tb_frame=frame, tb_lineno=int(line), tb_next=traceback)
    return traceback
