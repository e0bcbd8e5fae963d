"""Conversion of tables, as spreadsheets and databases save them, to one JSON object per row."""

import csv
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from chronosdb.client.cli.importing.copy_text import COPY_ADVICE, NULL, copy_rows, may_be_escaped
from chronosdb.client.cli.importing.fields import (
    COLUMN_ADVICE,
    DUE_FIELDS,
    FIELDS,
    PAYLOAD_FIELDS,
    compact_json,
    is_rest,
)
from chronosdb.client.cli.importing.options import META_PREFIX, ReadOptions
from chronosdb.client.cli.importing.text import Record, UnreadableInput, split_lines, too_long
from chronosdb.wire.limits import MAX_PAYLOAD_BYTES
from chronosdb.wire.text import quoted

#: Fits the largest payload even if it consists of quotes, which CSV doubles.
_MAX_ROW_CHARS: Final = 3 * MAX_PAYLOAD_BYTES
_DELIMITERS: Final = ",;\t|"
_NULLS: Final = frozenset({"", "NULL", "null", NULL})
_BYTEA: Final = re.compile(r"\\x(?:[0-9a-f]{2})*+")
#: A long number whose last digits a spreadsheet has dropped, such as 1.23457E+15.
_ROUNDED: Final = re.compile(r"\d[.,]\d+E\+\d+")

_encode: Final = json.JSONEncoder(ensure_ascii=False).encode


class Header:
    """The header row of a CSV file, which gives the dialect and the field of each column."""

    def __init__(self, line: str, delimiter: str, options: ReadOptions) -> None:
        self._options = options
        self.delimiter = delimiter
        self._is_copy = options.dialect == "copy"
        #: Spaces after a delimiter are data, unless the header has them too.
        self._padded = f"{delimiter} " in line
        #: Whether the rows could be in either dialect. A header of COPY has no quotes.
        self.is_unsure = options.dialect is None and '"' not in line
        self._titles = [title or "" for title in next(self.rows([line], strict=False), ())]
        #: The field of each column; "" for a column that is ignored or has no title.
        self._fields = list(map(options.field_of, self._titles))
        self._is_rest = [options.rest_as_payload and is_rest(name) for name in self._fields]
        self._no_due = dict.fromkeys(name for name in DUE_FIELDS if name in self._fields)

    @property
    def is_plausible(self) -> bool:
        """Whether the row is a header, and not a title above it."""
        if not self._options.rest_as_payload:
            return any(name in self._fields for name in PAYLOAD_FIELDS)
        is_table = sum(map(bool, self._fields)) > 1
        return bool(self._no_due) or (self._options.empty_is_now and is_table)

    def rows(self, lines: Iterable[str], *, strict: bool = True) -> Iterator[Sequence[str | None]]:
        """Yield the cells of each row in the file's dialect."""
        if self._is_copy:
            return copy_rows(lines, self.delimiter)
        return csv.reader(
            lines, delimiter=self.delimiter, skipinitialspace=self._padded, strict=strict
        )

    def check(self, line: int) -> None:
        """Raise UnreadableInput for a repeated or unknown column, which might be the due time."""
        for title, name, rest in zip(self._titles, self._fields, self._is_rest, strict=True):
            if name and not rest and name not in FIELDS and not name.startswith(META_PREFIX):
                raise UnreadableInput(
                    f"line {line}: unknown column {quoted(title)}; {COLUMN_ADVICE}"
                )
            if name and self._fields.count(name) > 1:
                raise UnreadableInput(f"line {line}: two columns hold {quoted(name)}; keep one")

    def records(self, line: int, cells: Sequence[str | None], text: str) -> list[Record]:
        """Convert the row `text` to one record, or to none if it is empty or repeats the header."""
        if cells == self._titles or not any(cell and cell.strip() for cell in cells):
            return []
        try:
            may_differ = self.is_unsure and ("\\" in text or '"' in text)
            if may_differ and (self.delimiter == "\t" or self._has_null(cells)):
                self._check_dialect(cells, text)
            return [Record(line, _encode(self._object(cells)))]
        except ValueError as error:
            # A batch may hold many errors, and each traceback would keep its row's frames alive.
            return [Record(line, error.with_traceback(None))]

    def _has_null(self, cells: Sequence[str | None]) -> bool:
        """Return whether a row has COPY's NULL outside the payload, which may be any text."""
        pairs = zip(self._fields, cells, strict=False)
        return NULL in cells and any(cell == NULL and name != "payload" for name, cell in pairs)

    def _check_dialect(self, cells: Sequence[str | None], text: str) -> None:
        """Reject a row that means something else as COPY's text than as CSV."""
        written = text.rstrip("\r\n").split(self.delimiter)
        if len(written) != len(cells) or "\n" in text[:-1]:
            return  # Quotes hold a delimiter or a line break, which COPY would have escaped.
        for name, raw, cell in zip(self._fields, written, cells, strict=False):
            is_quoted = raw.startswith('"')
            if not name or cell is None or (is_quoted and '"' in cell):
                continue
            if may_be_escaped(cell) or (name == "payload" and raw == NULL):
                raise ValueError(
                    f"the backslashes in {quoted(raw)} could be escapes; {COPY_ADVICE}, or to"
                    " keep them, --dialect csv"
                )
            if is_quoted and cell and "," not in cell and ";" not in cell:
                self._options.warn(f"quotes around cells are removed, as in CSV; {COPY_ADVICE}")

    def _object(self, cells: Sequence[str | None]) -> dict[str, object]:
        self._check_untitled(cells)
        values: dict[str, object] = dict(self._no_due)
        meta = {}
        rest = {}
        for index, (name, cell) in enumerate(zip(self._fields, cells, strict=False)):
            value = (cell or "").strip()
            if self._is_rest[index]:
                rest[self._titles[index].strip()] = cell
            elif name == "payload":
                values[name] = self._text(cell)
            elif not name or not value or (value in _NULLS and not self._is_copy):
                continue
            elif name.startswith(META_PREFIX):
                meta[name.removeprefix(META_PREFIX)] = value
            else:
                values[name] = self._value(name, value)
        if self._options.rest_as_payload:
            values["payload"] = rest
        elif not values.get("payload") and "json" in values:
            values["payload"] = compact_json(str(values.pop("json")))
        elif not values.get("payload") and not values.keys().isdisjoint(PAYLOAD_FIELDS[1:]):
            values["payload"] = None
        if meta and values.setdefault("meta", meta) is not meta:
            raise ValueError('the row has both "meta" and "meta.NAME" cells; keep one')
        return values

    def _value(self, name: str, value: str) -> str:
        if name.endswith(("_b64", "_base64")):
            return "".join(value.split())  # PostgreSQL breaks base64 into lines.
        if _ROUNDED.fullmatch(value):
            raise ValueError(
                f'"{name}": {quoted(value)} was rounded by a spreadsheet; format the column as text'
            )
        if value.endswith(".0") and name in {"id", "message_id", "key"} and value[:-2].isdigit():
            self._options.warn(f'"{name}" is text, so 7.0 is not 7; export it as whole numbers')
        return value

    def _text(self, payload: str | None) -> str | None:
        """Return a payload, unless it is how PostgreSQL writes binary data."""
        if payload and payload.startswith("\\x") and _BYTEA.fullmatch(payload):
            problem = "a payload looks like a bytea; to decode it, pass --column TITLE=payload_hex"
            if self._is_copy:
                raise ValueError(problem)
            self._options.warn(problem)
        return payload

    def _check_untitled(self, cells: Sequence[str | None]) -> None:
        """Reject data in a column without a title, except the row numbers of pandas and R."""
        if self._is_copy and len(cells) != len(self._titles):
            raise ValueError(
                f"the row has {len(cells)} columns, and the header {len(self._titles)}"
            )
        for index, cell in enumerate(cells):
            titled = index < len(self._titles) and self._titles[index].strip()
            if not titled and cell and cell.strip() and not (index == 0 and cell.isdigit()):
                raise ValueError(
                    f"column {index + 1} holds {quoted(cell)} but has no title; put double quotes"
                    f" around cells that contain {quoted(self.delimiter)}"
                )


def parse_header(line: str, options: ReadOptions) -> Header | None:
    """Parse `line` as a header row with any usual delimiter; return None if it is not one."""
    delimiters = sorted(_DELIMITERS, key=line.count, reverse=True)
    candidates = (Header(line, delimiter, options) for delimiter in delimiters)
    return next((header for header in candidates if header.is_plausible), None)


def csv_records(texts: Iterable[str], header: Header, header_line: int) -> Iterator[list[Record]]:
    """Yield batches of the rows below the header.

    Raises:
        UnreadableInput: the header or the quoting is invalid, or a row is too long.
    """
    header.check(header_line)
    csv.field_size_limit(_MAX_ROW_CHARS)
    lines = _RowLines(texts, header_line)
    records: list[Record] = []
    batch_end = 0
    try:
        for cells in header.rows(lines):
            records += header.records(lines.row_start, cells, "".join(lines.row))
            lines.start_row()
            # A batch ends with the lines that had arrived when its first row was complete.
            batch_end = batch_end or lines.arrived
            if lines.row_start > batch_end:
                yield records
                records = []
                batch_end = 0
    except UnreadableInput:
        yield records
        raise
    except csv.Error as error:
        yield records
        hint = f"; {COPY_ADVICE}" if header.is_unsure and header.delimiter == "\t" else ""
        raise UnreadableInput(
            f"line {lines.row_start}: invalid CSV ({error}); close each quoted cell, and write"
            f' a quote inside it as ""{hint}'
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
        #: The lines of the current row.
        self.row: list[str] = []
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
                self.row.append(line)
                yield line
        if self._row_chars:
            raise UnreadableInput(
                f"line {self.row_start}: a quoted CSV cell is not closed; add the quote"
            )

    def start_row(self) -> None:
        """Note that the lines taken so far form complete rows."""
        self.row_start = self._taken + 1
        self.row = []
        self._row_chars = 0
