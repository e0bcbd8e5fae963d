"""Finds the events of a batch that contain a text, or whose job has a name."""

import re
from collections.abc import Sequence
from typing import Final

import trio

from chronosdb.wire import EventBatch
from chronosdb.wire.tasks import task_of

#: JSON does not escape these characters, so a search for them need not decode anything.
_PLAIN: Final = re.compile(r"[A-Za-z0-9 _.,:@-]*")
#: A match has these parts of the text as they are, in either case. "ß" can stand for "ss".
_LITERAL: Final = re.compile(r"[A-RT-Za-rt-z0-9 _.,:@-]*")
#: A Celery message is JSON that contains JSON.
_JSON_DEPTH: Final = 2
_ESCAPES: Final = {'\\"': '"', "\\/": "/", "\\n": "\n", "\\r": "\r", "\\t": "\t"}
#: Stands for an escaped backslash, so that it does not begin another escape.
_BACKSLASH: Final = "\x1f"
_TURN_ROWS: Final = 256
_TURN_BYTES: Final = 256 * 1024


async def matching_rows(
    batch: EventBatch, text: str, task: str | None = None, key: bytes | None = None
) -> Sequence[int]:
    """Return the rows that match a `Contains` filter, and have the name and the key, if given."""
    if not text and task is None:
        return [i for i in range(batch.count) if key == batch.key(i)] if key else range(batch.count)
    wanted = text.casefold()
    plain = wanted.encode() if _PLAIN.fullmatch(text) else None
    literal = plain or max(_LITERAL.findall(text), key=len).encode().lower()
    if literal and literal not in bytes(batch.blob).lower():
        return ()
    rows = []
    nbytes = 0
    for i in range(batch.count):
        if nbytes > _TURN_BYTES or not (i + 1) % _TURN_ROWS:
            nbytes = 0
            await trio.lowlevel.checkpoint()
        meta = batch.meta(i)
        if (task and task_of(meta) != task) or (key and batch.key(i) != key):
            continue
        # No text contains this separator, so no match spans two parts.
        whole = b"\xff".join((batch.message_id(i), batch.key(i) or b"", meta, batch.payload(i)))
        nbytes += len(whole)
        if literal in whole.lower() and (plain is not None or _contains(whole, wanted)):
            rows.append(i)
    return rows


def _contains(raw: bytes, wanted: str) -> bool:
    text = raw.decode(errors="surrogateescape")
    for _ in range(_JSON_DEPTH):
        if wanted in text.casefold():
            return True
        if "\\" not in text:
            return False
        text = _unescaped(text)
    return wanted in text.casefold()


def _unescaped(text: str) -> str:
    """Undo one level of JSON's escapes, in text that need not be valid JSON."""
    text = text.replace("\\\\", _BACKSLASH)
    for escape, character in _ESCAPES.items():
        text = text.replace(escape, character)
    text = text.encode("raw_unicode_escape").decode("raw_unicode_escape", "replace")
    # JSON writes a character beyond U+FFFF as two surrogates.
    text = text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
    return text.replace(_BACKSLASH, "\\")
