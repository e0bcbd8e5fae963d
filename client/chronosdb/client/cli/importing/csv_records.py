"""Conversion of CSV, as spreadsheets and databases save it, to one JSON object per row."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from chronosdb.client.cli.importing.fields import DUE_FIELDS, FIELDS, FIELDS_ADVICE
from chronosdb.client.cli.importing.text import Record, UnreadableInput, split_lines, too_long
from chronosdb.wire.limits import MAX_PAYLOAD_BYTES
from chronosdb.wire.text import quoted

#: Fits the largest payload even if it consists of quotes, which CSV doubles.
_MAX_ROW_CHARS: Final = 3 * MAX_PAYLOAD_BYTES
_DELIMITERS: Final = ",;\t|"
_META_PREFIX: Final = "meta."
_NULLS: Final = frozenset({"", "NULL", "null", r"\N"})
#: A long number whose last digits a spreadsheet has dropped, such as 1.23457E+15.
_ROUNDED: Final = re.compile(r"\d[.,]\d+E\+\d+")

_encode: Final = json.JSONEncoder(ensure_ascii=False).encode


class Header:
    """The header row of a CSV file, which gives the dialect and the field of each column."""

    def __init__(self, line: str, delimiter: str, renames: Mapping[str, str]) -> None:
        self.delimiter = delimiter
        #: Spaces after a delimiter are data, unless the header has them too.
        self.padded = f"{delimiter} " in line
        self._titles = next(csv.reader([line], delimiter=delimiter, skipinitialspace=self.padded))
        renamed = {_field_name(title): _field_name(name) for title, name in renames.items()}
        #: The field of each column; "" for a column that is ignored or has no title.
        self._fields = [renamed.get(name, name) for name in map(_field_name, self._titles)]
        self._due_fields = [name for name in DUE_FIELDS if name in self._fields]

    @property
    def has_payload(self) -> bool:
        """Whether a column holds the payload, which tells a header from a title above it."""
        return "payload" in self._fields or "payload_b64" in self._fields

    def check(self, line: int) -> None:
        """Raise UnreadableInput for a repeated or unknown column, which might be the due time."""
        for title, name in zip(self._titles, self._fields, strict=True):
            if name and name not in FIELDS and not name.startswith(_META_PREFIX):
                raise UnreadableInput(
                    f"line {line}: unknown column {quoted(title)}; map it with --column"
                    f" TITLE=FIELD, or ignore it with --column TITLE= ({FIELDS_ADVICE})"
                )
            if name and self._fields.count(name) > 1:
                raise UnreadableInput(f"line {line}: two columns hold {quoted(name)}; keep one")

    def records(self, line: int, cells: Sequence[str]) -> list[Record]:
        """Convert a row to one record, or to none if it is empty or repeats the header."""
        if cells == self._titles or not any(map(str.strip, cells)):
            return []
        try:
            return [Record(line, _encode(self._object(cells)))]
        except ValueError as error:
            # A batch may hold many errors, and each traceback would keep its row's frames alive.
            return [Record(line, error.with_traceback(None))]

    def _object(self, cells: Sequence[str]) -> dict[str, object]:
        self._check_untitled(cells)
        values: dict[str, object] = {}
        meta = {}
        for name, cell in zip(self._fields, cells, strict=False):
            value = cell.strip()
            if name == "payload":
                values[name] = cell
            elif not name or value in _NULLS:
                continue
            elif name.startswith(_META_PREFIX):
                meta[name.removeprefix(_META_PREFIX)] = value
            else:
                values[name] = _unrounded(name, value)
        if "payload_b64" in values and not values.get("payload"):
            values.pop("payload", None)
        if meta and values.setdefault("meta", meta) is not meta:
            raise ValueError('the row has both "meta" and "meta.NAME" cells; keep one')
        if self._due_fields and values.keys().isdisjoint(self._due_fields):
            raise ValueError(
                f'"{self._due_fields[0]}" is empty; for an event that is due at once, write now'
                ' under "at" or 0s under "after"'
            )
        return values

    def _check_untitled(self, cells: Sequence[str]) -> None:
        """Reject data in a column without a title, except the row numbers of pandas and R."""
        for index, cell in enumerate(cells):
            titled = index < len(self._titles) and self._titles[index].strip()
            if not titled and cell.strip() and not (index == 0 and cell.isdigit()):
                raise ValueError(
                    f"column {index + 1} holds {quoted(cell)} but has no title; put double quotes"
                    f" around cells that contain {quoted(self.delimiter)}"
                )


def parse_header(line: str, renames: Mapping[str, str]) -> Header | None:
    """Parse `line` as a header row with any usual delimiter; return None if it is not one."""
    delimiters = sorted(_DELIMITERS, key=line.count, reverse=True)
    candidates = (Header(line, delimiter, renames) for delimiter in delimiters)
    return next((header for header in candidates if header.has_payload), None)


def csv_records(texts: Iterable[str], header: Header, header_line: int) -> Iterator[list[Record]]:
    """Yield batches of the rows below the header.

    Raises:
        UnreadableInput: the header or the quoting is invalid, or a row is too long.
    """
    header.check(header_line)
    csv.field_size_limit(_MAX_ROW_CHARS)
    lines = _RowLines(texts, header_line)
    rows = csv.reader(
        lines, delimiter=header.delimiter, skipinitialspace=header.padded, strict=True
    )
    records: list[Record] = []
    batch_end = 0
    try:
        for cells in rows:
            records += header.records(lines.row_start, cells)
            lines.start_row()
            # A batch ends with the lines that had arrived when its first row was complete.
            batch_end = batch_end or lines.arrived
            if lines.row_start > batch_end:
                yield records
                records, batch_end = [], 0
    except UnreadableInput:
        yield records
        raise
    except csv.Error as error:
        yield records
        raise UnreadableInput(
            f"line {lines.row_start}: invalid CSV ({error}); close each quoted cell, and write"
            ' a quote inside it as ""'
        ) from None


class _RowLines:
    """The lines below the header, for a CSV reader, with a limit on the length of each row."""

    def __init__(self, texts: Iterable[str], header_line: int) -> None:
        self._texts = texts
        #: The number of lines received, including those that the reader has not yet taken.
        self.arrived = 0
        self._taken = header_line
        #: The line on which the current row starts.
        self.row_start = header_line + 1
        self._row_chars = 0

    def __iter__(self) -> Iterator[str]:
        for lines in split_lines(self._texts, _MAX_ROW_CHARS):
            above_rows = self._taken - self.arrived
            self.arrived += len(lines)
            for line in lines[above_rows:]:
                self._taken += 1
                self._row_chars += len(line)
                if self._row_chars > _MAX_ROW_CHARS:
                    raise too_long(self.row_start, _MAX_ROW_CHARS)
                yield line
        if self._row_chars:
            raise UnreadableInput(
                f"line {self.row_start}: a quoted CSV cell is not closed; add the quote"
            )

    def start_row(self) -> None:
        """Note that the lines taken so far form complete rows."""
        self.row_start, self._row_chars = self._taken + 1, 0


def _field_name(title: str) -> str:
    """Normalize a column title: "Expires At" and "expiresAt" become "expires_at"."""
    title = title.strip()
    if title.lower().startswith(_META_PREFIX):
        return _META_PREFIX + title[len(_META_PREFIX) :]
    return re.sub(r"[\s-]+|(?<=[a-z])(?=[A-Z])", "_", title).lower()


def _unrounded(name: str, value: str) -> str:
    if _ROUNDED.fullmatch(value):
        raise ValueError(
            f'"{name}": {quoted(value)} was rounded by a spreadsheet; format the column as text'
        )
    return value
