"""Progress output and temporary directories for the load commands."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click
import trio
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from tests.process.mixed_world import World

_LINE_EVERY_S: Final = 15


async def report_progress(world: World, tell: Callable[[World, float], None]) -> None:
    """Report progress once per second until cancelled."""
    began_s = trio.current_time()
    while True:
        tell(world, trio.current_time() - began_s)
        await trio.sleep(1)


@contextmanager
def progress(
    title: str, seconds: float, how: Callable[[World], str]
) -> Iterator[Callable[[World, float], None]]:
    """Show a progress bar with counters on a terminal, or else periodic lines."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda world, at_s: _note(console, how(world), at_s)
        return
    columns = (TextColumn(title), BarColumn(), TimeElapsedColumn())
    text = TextColumn("{task.fields[how]}")
    with Progress(*columns, text, console=console, transient=True) as bar:
        task = bar.add_task("", total=seconds, how="")
        yield lambda world, at_s: bar.update(task, completed=min(at_s, seconds), how=how(world))


def _note(console: Console, how: str, at_s: float) -> None:
    if round(at_s) % _LINE_EVERY_S == 0:
        console.print(f"{at_s:4.0f} s: {how}", highlight=False)


@dataclass(slots=True)
class Workplace:
    """The directory that holds a run's history and data."""

    path: Path
    #: Set to False to delete the directory on exit.
    keep: bool = True


@contextmanager
def workplace(prefix: str) -> Iterator[Workplace]:
    """Create a temporary directory, and delete it on exit only if `keep` was cleared."""
    place = Workplace(Path(tempfile.mkdtemp(prefix=prefix)))
    try:
        yield place
    finally:
        if place.keep:
            click.echo(f"kept: {place.path}", err=True)
        else:
            shutil.rmtree(place.path)
