"""Command output: text, tables, progress bars and JSON lines."""

import json
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    SpinnerColumn,
    TextColumn,
    TimeElapsedColumn,
)
from rich.table import Table
from rich.text import Text

from chronosdb.wire.text import printable as printable  # noqa: PLC0414 - re-exported

#: Progress callback: takes the bytes processed since the last call and a status text.
Advance = Callable[[int, str], None]
#: Minimum width of the name column in `Output.key_values`.
_NAME_CHARS: Final = 14


class Output:
    """The terminal, or the pipe, that a command writes to."""

    def text(self, lines: Iterable[str]) -> None:
        """Write lines to stdout with control characters escaped, and flush."""
        self.write("".join(f"{printable(line)}\n" for line in lines))

    def write(self, text: str) -> None:
        """Write `text` to stdout unescaped, and flush."""
        sys.stdout.write(text)
        sys.stdout.flush()

    def json(self, value: Any) -> None:
        """Print `value` as one line of JSON."""
        self.text([json_line(value)])

    def key_values(self, rows: Sequence[tuple[str, object]]) -> None:
        """Print one name and value per line, with the values aligned."""
        width = max(_NAME_CHARS, *(len(name) + 2 for name, _ in rows))
        self.text([f"{name:<{width}}{value}" for name, value in rows])

    def table(self, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
        """Print a table: aligned on a terminal, otherwise tab-separated."""
        cells = [[printable(str(cell)) for cell in row] for row in rows]
        if not sys.stdout.isatty():
            self.write("".join("\t".join(row) + "\n" for row in (columns, *cells)))
            return
        table = Table(box=None, pad_edge=False, header_style="bold")
        for column in columns:
            table.add_column(column, overflow="fold")
        for row in cells:
            table.add_row(*map(Text, row))
        Console().print(table)

    def note(self, text: str) -> None:
        """Print an informational line to stderr."""
        sys.stderr.write(f"{printable(text)}\n")
        sys.stderr.flush()

    @contextmanager
    def progress(self, title: str, total: int | None) -> Iterator[Advance]:
        """Show a progress bar for `total` bytes (None if unknown) if stderr is a terminal."""
        if not sys.stderr.isatty():
            yield lambda _nbytes, _word: None
            return
        columns = (
            SpinnerColumn(),
            TextColumn("{task.description}"),
            BarColumn(),
            DownloadColumn(),
            TextColumn("{task.fields[word]}"),
            TimeElapsedColumn(),
        )
        with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
            task = bar.add_task(title, total=total, word="")
            yield lambda nbytes, word: bar.update(task, advance=nbytes, word=word)

    @contextmanager
    def steps(self, title: str, total: int | None) -> Iterator[Callable[[int], None]]:
        """Show a progress bar on a terminal; yield a callback that sets the completed steps."""
        if not sys.stderr.isatty():
            yield lambda _done: None
            return
        columns = (
            SpinnerColumn(),
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
        )
        with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
            task = bar.add_task(title, total=total)
            yield lambda done: bar.update(task, completed=done)


def json_line(value: Any) -> str:
    """Encode `value` as one line of ASCII JSON, which is safe in every locale."""
    return json.dumps(value, allow_nan=False)


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, such as "1 event" or "2,000 events"."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
