"""Detection of an event file's format from its first lines."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Final, TypeAlias

from chronosdb.client.cli.importing.csv_records import csv_records, parse_header
from chronosdb.client.cli.importing.json_records import array_records, line_records
from chronosdb.client.cli.importing.text import Record, UnreadableInput, decode, split_lines
from chronosdb.wire.text import quoted

_Reader: TypeAlias = Callable[[Iterable[str]], Iterator[list[Record]]]

#: The first JSON object or the CSV header must be within this many characters.
_HEAD_CHARS: Final = 64 * 1024
#: The start of an array of objects, or of an indented object as jq prints it.
_ARRAY: Final = re.compile(r'\s*(\[\s*[{\]]|\{[ \t]*[\r\n]\s*")')


def read_records(
    chunks: Iterator[bytes], encoding: str | None = None, renames: Mapping[str, str] | None = None
) -> Iterator[list[Record]]:
    """Yield the records of JSON lines, a JSON array or CSV, in batches as the input arrives.

    `renames` maps the titles of CSV columns to field names, or to "" to ignore a column.

    Raises:
        UnreadableInput: the format is unknown, or the rest of the input cannot be read.
    """
    texts = decode(chunks, encoding)
    head, reader = "", None
    while reader is None:
        text = next(texts, None)
        head += text or ""
        final = text is None or len(head) >= _HEAD_CHARS
        reader = _detect(head[:_HEAD_CHARS], renames or {}, final=final)
    if renames and reader in {line_records, array_records}:
        raise UnreadableInput("--column applies only to CSV, but the input is JSON")
    yield from reader(chain([head], texts))


def _detect(head: str, renames: Mapping[str, str], *, final: bool) -> _Reader | None:
    """Choose the reader for input that starts with `head`; None if more input is needed."""
    if _ARRAY.match(head):
        return array_records
    if head.strip() in {"", "[", "{"}:
        return line_records if final else None
    for number, line in enumerate(chain.from_iterable(split_lines([head])), 1):
        if line.lstrip().startswith("{"):
            return line_records
        if line.startswith("```"):
            raise UnreadableInput(f"line {number}: remove the Markdown code fence")
        if (final or line.endswith(("\r", "\n"))) and (header := parse_header(line, renames)):
            return partial(csv_records, header=header, header_line=number)
    if not final:
        return None
    raise UnreadableInput(
        f"the input starts with {quoted(head.strip().splitlines()[0])} and has neither JSON objects"
        ' nor a CSV header with a "payload" column; add a header such as id,at,payload, or name'
        " the column with --column TITLE=payload"
    )
