"""Print how the cost per item grows with ten times as many items, and fail if it doubles."""

import click

from tests.costs.growth.measuring import GROWTH_MAX, cpu_time, growth, lines
from tests.costs.growth.table import ROWS


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(ROWS)))
@click.option("--scale", default=1.0, help="Multiply each row's number of items.")
@click.option("--cpu", is_flag=True, help="Measure CPU time, which includes loops in C.")
def main(names, scale, cpu):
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


if __name__ == "__main__":
    main()
