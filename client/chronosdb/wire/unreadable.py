"""The exceptions that msgspec raises for malformed input."""

from __future__ import annotations

from typing import Final

import msgspec

#: Deep nesting raises RecursionError; invalid UTF-8 raises UnicodeDecodeError.
UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
