"""Format errors for a history, identically in every run of a seed."""

import trio

from chronosdb.client import ChronosError


def text_of(error: BaseException) -> str:
    """Return an error's code and message."""
    if isinstance(error, trio.Cancelled):
        return "cancelled"  # The real message contains a memory address.
    code = error.code if isinstance(error, ChronosError) else type(error).__name__
    return f"{code}: {error}"
