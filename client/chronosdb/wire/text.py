"""Safe display of user-supplied text, and decoding of small text files."""

import codecs
import unicodedata
from collections.abc import Sequence
from typing import Final

from chronosdb.wire.errors import InvalidArgument

#: The most events or members that one log line names.
LISTED_MAX: Final = 100
_QUOTED_CHARS: Final = 60
#: Unicode categories: control characters, surrogates, and line and paragraph separators.
_ESCAPED_CATEGORIES: Final = frozenset({"Cc", "Cs", "Zl", "Zp"})
#: The byte order mark, and the bidirectional controls that reorder the rest of a line.
_ESCAPED_CHARS: Final = frozenset("\ufeff\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")


def printable(text: str) -> str:
    """Escape the characters that could control a terminal or forge a line in a log.

    Everything else is kept, including the spaces and joiners of other scripts and of emoji.
    """
    if text.isprintable():
        return text
    return "".join(
        char.encode("unicode_escape").decode()
        if char in _ESCAPED_CHARS or unicodedata.category(char) in _ESCAPED_CATEGORIES
        else char
        for char in text
    )


def quoted(value: object) -> str:
    """Format a rejected value for an error message: escaped, truncated, and quoted if a str."""
    text = value if isinstance(value, str) else repr(value)
    shown = printable(text[:_QUOTED_CHARS]) + ("…" if len(text) > _QUOTED_CHARS else "")
    return f'"{shown}"' if isinstance(value, str) else shown


def listed(shown: Sequence[str], total: int) -> str:
    """Join the first items of a list of `total` for a log line, and say how many are left out."""
    return ", ".join(shown) + (f" and {total - len(shown)} more" if total > len(shown) else "")


def decode_text(content: bytes) -> str:
    """Decode a file saved as UTF-8, or as UTF-16 with a byte order mark. The mark is dropped.

    Raises:
        InvalidArgument: the file has another encoding.
    """
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    encoding = "UTF-16" if is_utf16 else "UTF-8"
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise InvalidArgument(f"line {line} is not {encoding}; save the file as UTF-8") from None
    if "\0" in text:
        raise InvalidArgument("the file has NUL bytes, as UTF-16 and UTF-32 do; save it as UTF-8")
    return text.removeprefix("\ufeff")


def text_id(message_id: bytes) -> str:
    """Decode a message id, escaping any invalid UTF-8 sent by other clients."""
    return message_id.decode(errors="backslashreplace")
