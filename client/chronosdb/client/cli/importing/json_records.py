"""Splitting of JSON lines and JSON arrays into one record per event."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from chronosdb.client.cli.importing.copy_text import COPY_ADVICE, may_be_escaped_json, unescaped
from chronosdb.client.cli.importing.fields import parse_page, reshaped
from chronosdb.client.cli.importing.options import ReadOptions
from chronosdb.client.cli.importing.text import (
    MAX_RECORD_CHARS,
    Record,
    UnreadableInput,
    split_lines,
    too_long,
)
from chronosdb.wire.text import quoted

#: The characters that change the scanner's state: between objects, in an object, in a string.
_BETWEEN: Final = re.compile(r"[^\s,]")
_IN_OBJECT: Final = re.compile(r'[{}"]')
_IN_STRING: Final = re.compile(r'[\\"]')
_PAGE: Final = re.compile(r'\{\s*"(?:events|dead_letters)"\s*:\s*\[')


def json_events(batches: Iterable[list[Record]], options: ReadOptions) -> Iterator[list[Record]]:
    """Replace each page of the HTTP API by its events, and apply the options to all objects."""
    number = 0
    is_cut = False
    for batch in batches:
        records = []
        for written in batch:
            text = str(written.content)
            record = _without_copy(written, text, options) if "\\" in text else written
            if not _PAGE.match(text) or (page := parse_page(str(record.content))) is None:
                if (own := record.number) <= number:
                    record = record._replace(item=(own := number + 1))
                number = own
                records.append(record)
                continue
            is_cut = page.next is not None
            for event in (*page.events, *page.dead_letters):
                number += 1
                records.append(Record(record.line, bytes(event).decode(), number))
        if options.renames or options.rest_as_payload:
            records = [_reshaped(record, options) for record in records]
        yield records
    if is_cut:
        options.warn('the listing is incomplete: fetch and import the page that "next" names')
        yield []


def _without_copy(record: Record, text: str, options: ReadOptions) -> Record:
    """Undo the escapes that COPY adds to `row_to_json`, or warn that a line may have them."""
    if options.dialect == "copy":
        return record._replace(content=unescaped(text) or "")
    if options.dialect is None and may_be_escaped_json(text):
        options.warn(f"a line has only doubled backslashes; {COPY_ADVICE}, or else --dialect json")
    return record


def _reshaped(record: Record, options: ReadOptions) -> Record:
    try:
        return record._replace(content=reshaped(str(record.content), options))
    except ValueError as error:
        return record._replace(content=ValueError(str(error)))


def line_records(texts: Iterable[str]) -> Iterator[list[Record]]:
    """Yield batches of the non-blank lines of a JSON Lines file."""
    first = 1
    for lines in split_lines(texts):
        # Concatenated files have a byte order mark at the start of each part.
        stripped = (line.removeprefix("\ufeff").strip() for line in lines)
        yield [Record(number, line) for number, line in enumerate(stripped, first) if line]
        first += len(lines)


def array_records(texts: Iterable[str]) -> Iterator[list[Record]]:
    """Yield batches of the objects of a JSON array, or of a sequence of indented objects.

    Raises:
        UnreadableInput: an item is not an object or is too long, or the input is cut off.
    """
    scanner = _ObjectScanner()
    for text in texts:
        yield list(scanner.feed(text))
    scanner.finish()


class _ObjectScanner:
    """An incremental scanner that finds where objects start and end, without parsing them."""

    def __init__(self) -> None:
        self._pattern = _BETWEEN
        self._in_array = False
        self._depth = 0
        #: 1 if the previous text ended in a backslash, which escapes the next character.
        self._skip = 0
        #: The text of the unfinished object, which starts on `_line`.
        self._held: list[str] = []
        self._held_chars = 0
        self._line = 1
        self._items = 0

    def feed(self, text: str) -> Iterator[Record]:
        """Yield the objects that end in `text`."""
        start = 0
        at = self._skip
        while found := self._pattern.search(text, at):
            char = found[0]
            at = found.end()
            if not self._depth:
                self._line += text.count("\n", start, at)
                start = found.start()
                self._between_objects(char)
            elif char == '"':
                self._pattern = _IN_STRING if self._pattern is _IN_OBJECT else _IN_OBJECT
            elif char == "\\":
                at += 1
            else:
                self._depth += 1 if char == "{" else -1
                if not self._depth:
                    yield self._end_object(text[start:at])
                    start = at
        self._skip = max(0, at - len(text))
        self._keep_rest(text[start:])

    def finish(self) -> None:
        """Raise UnreadableInput if the input ended inside an object or array."""
        if self._depth or self._in_array:
            raise UnreadableInput(
                f"line {self._line}: the JSON {'object' if self._depth else 'array'} is not closed;"
                " the input is cut off, or a quote or bracket is missing"
            )

    def _between_objects(self, char: str) -> None:
        if char == "{":
            self._depth = 1
            self._pattern = _IN_OBJECT
        elif char == ("]" if self._in_array else "["):
            self._in_array = not self._in_array
        else:
            raise UnreadableInput(
                f"line {self._line}: found {quoted(char)} instead of a JSON object such as"
                ' {"payload": "text"}'
            )

    def _end_object(self, tail: str) -> Record:
        content = "".join((*self._held, tail))
        self._items += 1
        record = Record(self._line, content, self._items)
        self._line += content.count("\n")
        self._held = []
        self._held_chars = 0
        self._pattern = _BETWEEN
        return record

    def _keep_rest(self, rest: str) -> None:
        if not self._depth:
            self._line += rest.count("\n")
            return
        self._held.append(rest)
        self._held_chars += len(rest)
        if self._held_chars > MAX_RECORD_CHARS:
            raise too_long(self._line, MAX_RECORD_CHARS)
