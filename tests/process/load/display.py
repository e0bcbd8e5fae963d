"""Progress output and the temporary directory of a load."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

import click
import trio
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from tests.process.load.world import World

_LINE_EVERY_S: Final = 15


async def show_progress(world: World, seconds: float) -> None:
    """Show a progress bar with counters on a terminal, or else periodic lines, until cancelled."""
    console = Console(stderr=True, highlight=False)
    columns = (BarColumn(), TimeElapsedColumn(), TextColumn("{task.description}"))
    with Progress(
        *columns, console=console, transient=True, disable=not console.is_terminal
    ) as bar:
        task = bar.add_task("", total=seconds or None)
        for at_s in count(1):
            await trio.sleep(1)
            names = ("published", "acked", "changes", "faults")
            how = ", ".join(f"{world.counts[name]:,} {name}" for name in names)
            how += "; draining" if world.finishing.is_set() else ""
            bar.update(task, completed=at_s, description=how)
            if not console.is_terminal and at_s % _LINE_EVERY_S == 0:
                console.print(f"{at_s:4} s: {how}")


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
