"""A full-screen terminal table that is redrawn in place."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from chronosdb.client.cli.output import printable

#: Number of spaces that rich puts between columns.
_GAP: Final = 2


class Screen:
    """The full-screen display that `screen()` yields."""

    def __init__(self, live: Live) -> None:
        self._live = live

    def draw(
        self,
        title: str,
        columns: Sequence[str],
        rows: Sequence[Sequence[str]],
        *,
        expendable: Sequence[str],
        note: str,
    ) -> None:
        """Draw a titled table. The first and last columns hold text, the others numbers.

        On a narrow terminal, `expendable` columns are dropped in the order given.
        """
        table = Table(box=None, pad_edge=False, header_style="bold")
        columns, rows = fitting(columns, rows, expendable, self._live.console.width)
        for index, column in enumerate(columns):
            number = 0 < index < len(columns) - 1
            table.add_column(column, justify="right" if number else "left", no_wrap=True)
        for row in rows:
            table.add_row(*(Text(printable(cell)) for cell in row))
        heading = Text(printable(title), style="bold")
        self._live.update(Group(heading, Text(), table, Text(), Text(note)), refresh=True)


def fitting(
    columns: Sequence[str], rows: Sequence[Sequence[str]], expendable: Sequence[str], width: int
) -> tuple[Sequence[str], Sequence[Sequence[str]]]:
    """Drop optional columns until the table fits `width` characters; return columns and rows."""
    widths = [max(map(len, cells)) for cells in zip(columns, *rows, strict=True)]
    kept = [*range(len(columns))]
    for name in expendable:
        if sum(widths[index] + _GAP for index in kept) - _GAP <= width:
            break
        kept.remove(columns.index(name))
    return [columns[index] for index in kept], [[row[index] for index in kept] for row in rows]


@contextmanager
def screen() -> Iterator[Screen]:
    """Switch to the terminal's alternate screen, and restore the original on exit."""
    with Live(screen=True, auto_refresh=False) as live:
        yield Screen(live)
