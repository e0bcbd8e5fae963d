"""Measure every operation, and record the results in docs/measured/operations.md."""

from __future__ import annotations

import click

from tests.costs.operations import measuring, table
from tests.costs.operations.sites import SHAPES


@click.command(help=__doc__)
@click.option("--cpu", is_flag=True, help="Measure a real node's CPU time instead of the counts.")
def main(cpu):
    cells = {}
    known = table.recorded()
    for shape in SHAPES:
        click.echo(shape)
        with (measuring.timing if cpu else measuring.counting)(shape) as measure:
            for name in measuring.names_of(shape):
                cell = name, shape
                cells[cell] = measure(name) if cpu else measure(name, known.get(cell))
    if cpu:
        table.write("cpu", {cell: f"{float(f'{s * 1000:.2g}'):g}" for cell, s in cells.items()})
    else:
        table.write("counts", cells)


if __name__ == "__main__":
    main()
