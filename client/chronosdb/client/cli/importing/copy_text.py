"""The text format of PostgreSQL's COPY, which has backslash escapes where CSV has quotes."""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Final

NULL: Final = r"\N"
COPY_ADVICE: Final = "for the text format of PostgreSQL's COPY, pass --dialect copy"
_END: Final = r"\."
_CONTROLS: Final = dict(zip(b"bfnrtv", b"\b\f\n\r\t\v", strict=True))
_ESCAPE: Final = re.compile(rb"\\(?:([0-7]{1,3})|x([0-9A-Fa-f]{1,2})|(.))", re.DOTALL)
#: The escapes that COPY TO writes.
_WRITTEN: Final = re.compile(r"\\[\\bfnrtv]")


def copy_rows(lines: Iterable[str], delimiter: str) -> Iterator[list[str | None]]:
    """Yield the decoded cells of each row, with None for NULL."""
    cell = re.compile(rf"((?:[^\\{delimiter}]++|\\.?)*+){re.escape(delimiter)}?", re.DOTALL)
    held: list[str] = []
    for line in lines:
        text = line.rstrip("\r\n")
        if text != line and (len(text) - len(text.rstrip("\\"))) % 2:  # An escaped line break.
            held.append(line)
            continue
        text = "".join((*held, text))
        held = []
        if text == _END:
            yield []
        elif "\\" not in text:
            yield list(text.split(delimiter))
        else:
            yield list(map(unescaped, cell.findall(text + delimiter)[:-1]))


def may_be_escaped(cell: str) -> bool:
    """Return whether COPY could have written a cell, and would have meant other text by it."""
    if "\\" not in cell or "\\" in _WRITTEN.sub("", cell):
        return False
    return not _is_json(cell) or _is_json(unescaped(cell) or "")


def may_be_escaped_json(line: str) -> bool:
    """Return whether a line could be JSON whose backslashes COPY has doubled."""
    is_doubled = "\\" in line and "\\" not in line.replace("\\\\", "")
    return is_doubled and _is_json(line.replace("\\\\", "\\"))


def unescaped(cell: str) -> str | None:
    """Decode one cell; return None for NULL."""
    if cell == NULL:
        return None
    raw = cell.encode(errors="surrogateescape")
    return _ESCAPE.sub(_byte, raw).decode(errors="surrogateescape")


def _byte(escape: re.Match[bytes]) -> bytes:
    octal, hexadecimal, other = escape.groups()
    if other is not None:
        return bytes([_CONTROLS.get(other[0], other[0])])
    return bytes([(int(octal, 8) if octal else int(hexadecimal, 16)) & 0xFF])


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except ValueError, RecursionError:
        return False
    return True
