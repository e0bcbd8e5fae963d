"""The exceptions that msgspec raises for malformed input, and a clearer message for one case.

That case is half of a surrogate pair in JSON, which msgspec's own message does not name.
"""

import re
from itertools import islice
from typing import Final

import msgspec

#: Deep nesting raises RecursionError; invalid UTF-8 raises UnicodeDecodeError.
UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)

#: Matches a surrogate pair, a lone surrogate (the group), or an escaped backslash.
_ESCAPES: Final = re.compile(
    rb"\\(?:ud[89ab][0-9a-f]{2}\\ud[c-f][0-9a-f]{2}|(ud[89a-f][0-9a-f]{2})|\\)", re.IGNORECASE
)
#: The errors that a lone surrogate causes.
_SYMPTOMS: Final = re.compile(r"truncated|surrogate|escape")
#: Bounds the time that a malformed document can take.
_ESCAPES_MAX: Final = 50_000


def json_problem(error: Exception, document: bytes) -> str:
    """Describe the error that decoding a JSON document raised."""
    if _SYMPTOMS.search(str(error)):
        for escape in islice(_ESCAPES.finditer(document), _ESCAPES_MAX):
            if escape[1]:
                return (
                    f"{escape[0].decode()} at byte {escape.start()} is half of a character, such as"
                    " an emoji; cut text between characters (JavaScript: toWellFormed())"
                )
    return str(error)
