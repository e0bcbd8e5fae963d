"""Detection of an event file's format from its first lines."""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Final, TypeAlias

from chronosdb.client.cli.importing.csv_records import csv_records, parse_header
from chronosdb.client.cli.importing.json_records import array_records, json_events, line_records
from chronosdb.client.cli.importing.options import DEFAULTS, ReadOptions
from chronosdb.client.cli.importing.text import Record, UnreadableInput, decode, split_lines
from chronosdb.wire.text import quoted

_Reader: TypeAlias = Callable[[Iterable[str]], Iterator[list[Record]]]

#: The first JSON object or the CSV header must be within this many characters.
_HEAD_CHARS: Final = 64 * 1024
#: The start of an array of objects, or of an indented object as jq prints it.
_ARRAY: Final = re.compile(r'\s*(\[\s*[{\]]|\{[ \t]*[\r\n]\s*")')


def read_records(
    chunks: Iterator[bytes], options: ReadOptions = DEFAULTS
) -> Iterator[list[Record]]:
    """Yield the records of JSON lines, a JSON array or CSV, in batches as the input arrives.

    Raises:
        UnreadableInput: the format is unknown, or the rest of the input cannot be read.
    """
    texts = decode(chunks, options.encoding)
    seen: list[str] = []
    reader = _detect(_head(texts, seen), options)
    is_json = reader in {line_records, array_records}
    if options.dialect == ("csv" if is_json else "json") and "".join(seen).strip():
        found = "JSON" if is_json else "a table"
        raise UnreadableInput(f"the input is {found}, but --dialect is {options.dialect}")
    records = reader(chain(seen, texts))
    yield from json_events(records, options) if is_json else records


def _head(texts: Iterator[str], seen: list[str]) -> Iterator[str]:
    """Yield the first `_HEAD_CHARS` characters, and add each consumed text to `seen`."""
    room = _HEAD_CHARS
    while room > 0 and (text := next(texts, None)) is not None:
        seen.append(text)
        yield text[:room]
        room -= len(text)


def _detect(head: Iterator[str], options: ReadOptions) -> _Reader:
    """Choose the reader in one pass, consuming no more of `head` than is needed."""
    start = _two_characters(head)
    if _ARRAY.match(start):
        return array_records
    if start.strip() in {"", "[", "{"}:
        return line_records
    first_line = ""
    for number, line in enumerate(chain.from_iterable(split_lines(chain([start], head))), 1):
        if line.lstrip().startswith("{"):
            return line_records
        if line.startswith("```"):
            raise UnreadableInput(f"line {number}: remove the Markdown code fence")
        if header := parse_header(line, options):
            return partial(csv_records, header=header, header_line=number)
        first_line = first_line or line.strip()
    wanted = (
        "a due time; name that column with --column TITLE=at, or pass --empty-due now"
        if options.rest_as_payload
        else 'a "payload" column; add a header such as id,at,payload, name the column with'
        " --column TITLE=payload, or pass --rest-as-payload"
    )
    raise UnreadableInput(
        f"the input starts with {quoted(first_line)} and has neither JSON objects"
        f" nor a CSV header with {wanted}"
    )


def _two_characters(texts: Iterator[str]) -> str:
    """Join texts until they hold two characters other than white space, or the input ends."""
    parts = []
    visible = 0
    while visible < 2 and (text := next(texts, None)) is not None:
        parts.append(text)
        visible += len(text.strip())
    return "".join(parts)
