"""Measure what operations cost. Without a command, record docs/measured/operations.md."""

import click
from rich.progress import track

from tests.costs.budget import paths
from tests.costs.budget import table as budget_table
from tests.costs.growth.aging import costs_after
from tests.costs.growth.measuring import GROWTH_MAX, cpu_time, growth, lines
from tests.costs.growth.table import ROWS
from tests.costs.operations import measuring, table
from tests.costs.operations.sites import SHAPES


@click.group(help=__doc__, invoke_without_command=True, context_settings={"show_default": True})
@click.option("--cpu", is_flag=True, help="Measure a real node's CPU time instead of the counts.")
@click.pass_context
def main(context, cpu):
    if context.invoked_subcommand is None:
        _record_operations(cpu)
    elif cpu:
        raise click.UsageError("put the options of a command after its name")


def _record_operations(cpu):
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


@main.command()
@click.option("--write", is_flag=True, help="Save the current counts as the budgets.")
def budget(write):
    """Count the bytecode instructions per event on each hot path."""
    known = budget_table.budgets()
    figures = {name: paths.instructions(name) for name in track(paths.NAMES, "counting")}
    for name, parts in figures.items():
        by_part = ", ".join(f"{part} {value:,.0f}" for part, value in parts.items())
        click.echo(f"{name}: {sum(parts.values()):,.0f} of {known.get(name, 0):,} ({by_part})")
    if write:
        budget_table.write(figures)


@main.command("growth")
@click.argument("names", nargs=-1, type=click.Choice(list(ROWS)))
@click.option("--scale", default=1.0, help="Multiply each row's number of items.")
@click.option("--cpu", is_flag=True, help="Measure CPU time, which includes loops in C.")
def check_growth(names, scale, cpu):
    """Fail if the cost per item doubles with ten times as many items."""
    worst = 0.0
    for name in names or ROWS:
        count = round(ROWS[name][1] * scale / 10) * 10
        found = growth(name, count, cpu_time if cpu else lines)
        ratios = "  ".join(f"{phase} {ratio:.2f}" for phase, (ratio, _) in found.items())
        click.echo(f"{count:6,} {name:22} {ratios}")
        for phase, (ratio, culprits) in found.items():
            worst = max(worst, ratio)
            if ratio > 1.2 and not cpu:
                click.echo(f"{'':9}{phase}: {', '.join(culprits)}")
    raise SystemExit(worst > GROWTH_MAX)


@main.command()
@click.option("--days", type=click.IntRange(min=1), default=730)
@click.option("--users", type=click.IntRange(min=2), default=1000, help="Timers and jobs per day.")
def aging(days, users):
    """Fail if a listing is slower on an aged node than on a fresh one."""
    fresh, aged = (costs_after(age, users, cpu_time, on_leveldb=True) for age in (1, days))
    slow = [name for name in fresh if aged[name] > GROWTH_MAX * fresh[name] + 20_000]
    click.echo(f"{'CPU time in ms':64} {'fresh':>7} {'aged':>7}")
    for name in fresh:
        figures = f"{fresh[name] / 1000:7.1f} {aged[name] / 1000:7.1f}"
        click.echo(f"{name:64} {figures}{'  TOO SLOW' * (name in slow)}")
    raise SystemExit(bool(slow))


if __name__ == "__main__":
    main()
