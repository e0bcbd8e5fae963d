"""The cause of a failure: its exception type and place, without the details of one event."""

import re
from typing import Final

_KIND_CHARS: Final = 100
#: Only this much of a line is examined.
_LINE_CHARS: Final = 400
#: Quoted text, addresses, and words with digits, except short numbers such as HTTP statuses.
_DETAIL: Final = re.compile(
    r"""(?<!\w)(?:'[^']*'|"[^"]*"|[\w.+-]+@[\w.-]+|(?!\d{1,3}\b)\w*\d\w*)"""
)
_TYPE: Final = re.compile(r"[A-Za-z_][\w.]*(?=: |:?$)")
_PYTHON_FRAME: Final = re.compile(r'[ |]*File "(?P<file>.+)", line (?P<line>\d+), in (?P<name>.+)')
_V8_FRAME: Final = re.compile(r" +at (?:(?P<name>[^(]+) \()?(?P<file>.+):(?P<line>\d+):\d+\)?$")
_LIBRARY: Final = re.compile(
    r"(site|dist)-packages|node_modules|[\\/](lib[\\/]python3[.\d]*|Lib|chronosdb[\\/]client)[\\/]"
    r"|^node:|^<"
)
#: Left out, because it differs between deployments of the same code.
_DIRECTORY: Final = re.compile(r"^.*[\\/]")
#: Python prints the exception that was raised last after these words.
_CHAINED: Final = re.compile(r"^(?:During handling of|The above exception).*:$", re.MULTILINE)


def cause_of(reason: str, traceback: str = "", error_type: str = "", error_place: str = "") -> str:
    """Return a label that failures of one kind share, such as "KeyError at mail.py:12 in send".

    If the client has named no type or place, they are taken from the reason and the traceback.
    """
    first, _, rest = reason.strip().partition("\n")
    if first.startswith("Traceback ("):
        first = rest.rpartition("\n")[2]
    first = first[:_LINE_CHARS]
    kind = found[0] if (found := _TYPE.match(first)) else _DETAIL.sub("…", first.partition(": ")[0])
    place = _DIRECTORY.sub("", error_place or _place(traceback or rest))
    return (error_type or kind[:_KIND_CHARS]) + (place and f" at {place}")


def _place(traceback: str) -> str:
    """Return the innermost frame of the application's own code, or else the innermost one."""
    lines = [line[:_LINE_CHARS] for line in _CHAINED.split(traceback)[-1].splitlines()]
    frames = [frame for line in reversed(lines) if (frame := _PYTHON_FRAME.match(line))]
    frames = frames or [frame for line in lines if (frame := _V8_FRAME.match(line))]
    if not frames:
        return ""
    frame = next((one for one in frames if not _LIBRARY.search(one["file"])), frames[0])
    return f"{frame['file']}:{frame['line']}" + (f" in {frame['name']}" if frame["name"] else "")
