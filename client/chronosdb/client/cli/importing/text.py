"""Decoding of an event file into text and lines, in bounded memory."""

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

from chronosdb.wire.limits import MAX_PAYLOAD_BYTES

#: Fits the largest payload even if every byte is written as a six-character escape.
MAX_RECORD_CHARS: Final = 8 * MAX_PAYLOAD_BYTES
ENCODING_ADVICE: Final = (
    "save the file as UTF-8, or name its encoding, such as --encoding windows-1252"
)

_LINE: Final = re.compile(r"[^\r\n]+\r?\n?|\r\n?|\n")
_SIGNATURE_BYTES: Final = 4
_BINARY_FORMATS: Final = {
    b"PK\x03\x04": "a spreadsheet workbook or ZIP archive; save it as CSV or unpack it",
    b"\xd0\xcf\x11\xe0": "an Excel workbook; save it as CSV",
    b"\x1f\x8b": "compressed with gzip; unpack it first",
    b"PAR1": "a Parquet file; convert it to CSV or JSON lines",
}


class UnreadableInput(ValueError):
    """An error in an event file that makes the rest of the file unreadable."""


class Record(NamedTuple):
    """The part of an event file that describes one event."""

    #: The line on which the record starts, counted from 1.
    line: int
    #: The text of a JSON object, or the reason why a CSV row cannot be converted to one.
    content: str | ValueError
    #: The index in a JSON array, counted from 1. It is 0 in formats with one event per line.
    item: int = 0

    @property
    def number(self) -> int:
        """A number that is unique in the file and increases from record to record."""
        return self.item or self.line

    @property
    def location(self) -> str:
        """The record's place in the file, for error messages."""
        return f"line {self.line}, item {self.item}" if self.item else f"line {self.line}"


def decode(chunks: Iterator[bytes], encoding: str | None) -> Iterator[str]:
    """Decode a byte stream. Without `encoding`, detect UTF-8, UTF-16 or UTF-32.

    Invalid bytes become lone surrogates where possible, so that only their line is rejected.

    Raises:
        UnreadableInput: the stream is not text.
    """
    head = b""
    while len(head) < _SIGNATURE_BYTES and (chunk := next(chunks, b"")):
        head += chunk
    for signature, description in _BINARY_FORMATS.items():
        if head.startswith(signature):
            raise UnreadableInput(f"the input is {description}")
    encoding = encoding or json.detect_encoding(head)
    try:
        texts = codecs.iterdecode(chain([head], chunks), encoding, "surrogateescape")
        yield next(texts, "").removeprefix("\ufeff")
        yield from texts
    except UnicodeError:
        raise UnreadableInput(
            f"the input is not valid {encoding.upper()}; {ENCODING_ADVICE}"
        ) from None


def split_lines(texts: Iterable[str], max_chars: int = MAX_RECORD_CHARS) -> Iterator[list[str]]:
    """Yield the lines that each piece of text completes, with their LF, CRLF or CR endings.

    Raises:
        UnreadableInput: a line is longer than `max_chars`.
    """
    held: list[str] = []
    held_chars = count = 0
    for text in texts:
        # A final CR is held back, because it may be the first half of a CRLF.
        if end := max(text.rfind("\n"), text.rfind("\r", 0, -1)) + 1:
            lines = _LINE.findall("".join((*held, text[:end])))
            held = []
            held_chars = 0
            count += len(lines)
            yield lines
        held.append(text[end:])
        held_chars += len(text) - end
        if held_chars > max_chars:
            raise too_long(count + 1, max_chars)
    yield _LINE.findall("".join(held))


def too_long(line: int, max_chars: int) -> UnreadableInput:
    """Build the error for a record that starts on `line` and exceeds `max_chars`."""
    return UnreadableInput(
        f"line {line}: longer than {max_chars:,} characters, which is too long for one event;"
        " check for a missing line break or closing quote"
    )
