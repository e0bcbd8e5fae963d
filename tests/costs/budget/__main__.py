"""Compare each hot path with its instruction budget: `python -m tests.costs.budget [--write]`."""

from __future__ import annotations

import click
from rich.console import Console
from rich.progress import track
from rich.table import Table

from tests.costs.budget.paths import NAMES, instructions
from tests.costs.budget.table import budgets, write


@click.command()
@click.option(
    "--write", "make_budget", is_flag=True, help="Save the current counts as the budgets."
)
def main(make_budget: bool) -> None:
    """Count the bytecode instructions per event on each hot path."""
    known = budgets()
    table = Table("per event", "instructions", "budget", "by component")
    figures = {}
    for name in track(NAMES, "counting"):
        figures[name] = parts = instructions(name)
        budget = sum(known.get(name, {}).values())
        by_part = ", ".join(f"{part} {value:,.1f}" for part, value in parts.items())
        table.add_row(name, f"{sum(parts.values()):,.1f}", f"{budget:,.1f}", by_part)
    Console().print(table)
    if make_budget:
        write(figures)


main()
