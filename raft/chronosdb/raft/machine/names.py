"""Validation of names and addresses."""

import re

from chronosdb.raft.limits import ADDRESS_CHARS_MAX, NAME_CHARS_MAX

_ALLOWED = re.compile(r"[A-Za-z0-9._-]+", re.ASCII)
_QUOTED_CHARS_MAX = 64


def quoted(name: str) -> str:
    """Escape and shorten a name for use in an error message."""
    shown = ascii(name[:_QUOTED_CHARS_MAX])
    return shown if len(name) <= _QUOTED_CHARS_MAX else f"{shown}... ({len(name)} characters)"


def name_problem(kind: str, name: str) -> str | None:
    """Return the reason why `name` is invalid, or None. `kind` is "topic", "group" and so on."""
    if not 1 <= len(name) <= NAME_CHARS_MAX:
        return f"{kind} name {quoted(name)} must have 1 to {NAME_CHARS_MAX} characters"
    if name in {".", ".."} or _ALLOWED.fullmatch(name) is None:
        return f"{kind} name {quoted(name)} may hold A-Z a-z 0-9 . _ - only, and not be '.' or '..'"
    return None


def address_problem(address: str) -> str | None:
    """Return the reason why `address` is invalid, or None. The address is not parsed."""
    if 1 <= len(address) <= ADDRESS_CHARS_MAX and address.isprintable():
        return None
    return f"address {quoted(address)} must have 1 to {ADDRESS_CHARS_MAX} printable characters"
