"""Judge an overloaded node against a plain queue: python -m tests.overload 1..60"""

import logging
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from rich.console import Console
from rich.table import Table

from tests.overload.programs import program_of
from tests.overload.real import measured_costs_s, run_real
from tests.overload.rules import RULES, judge
from tests.support.releases import PREVIOUS, python_path, write_tree
from tests.support.seed_lists import parse_seeds


def _run_release(seeds, show):
    with TemporaryDirectory() as tree:
        write_tree(PREVIOUS, Path(tree))
        command = [sys.executable, "-m", "tests.overload", ",".join(map(str, seeds))]
        environment = os.environ | {"PYTHONPATH": python_path(Path(tree))}
        return subprocess.call(command + ["--show"] * show, env=environment)


def _show(sources, requests):
    for index, source in enumerate(sources):
        outcomes = Counter(
            "late" if one.outcome == "served" and not one.is_served_in_time else one.outcome
            for one in requests
            if one.source == index
        )
        click.echo(f"    {index}. {source}: {dict(outcomes)}")


def _summary(results):
    table = Table("rule", "cases", "broken", "in seeds")
    for name in RULES:
        own = {seed: verdicts[name] for seed, verdicts in results.items()}
        table.add_row(
            name,
            str(sum(one.cases for one in own.values())),
            str(sum(len(one.complaints) for one in own.values())),
            " ".join(str(seed) for seed, one in own.items() if one.complaints),
        )
    return table


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("seeds", callback=parse_seeds)
@click.option("--released", is_flag=True, help="Judge the node of the last release.")
@click.option("--show", is_flag=True, help="Print the costs, and each source with its outcomes.")
def main(seeds, released, show):
    """Run one program for each seed, and print the rules that the node has broken.

    SEEDS are numbers and ranges, as in `1..50,77`.
    """
    if released:
        sys.exit(_run_release(seeds, show))
    logging.disable(logging.WARNING)  # The node reports its overload.
    if show:
        click.echo(", ".join(f"{kind} {s * 1000:.2f} ms" for kind, s in measured_costs_s().items()))
    results = {}
    for seed in seeds:
        sources = program_of(seed)
        requests = run_real(sources, seed)
        results[seed] = judge(requests)
        for name, (cases, complaints) in results[seed].items():
            if complaints:
                click.echo(f"{seed}: {name}, {len(complaints)} of {cases}: {complaints[0]}")
        if show:
            _show(sources, requests)
    Console(width=120).print(_summary(results))
    passed = sum(not any(one.complaints for one in own.values()) for own in results.values())
    click.echo(f"{passed} of {len(seeds)} programs keep all rules")
    sys.exit(passed < len(seeds))


if __name__ == "__main__":
    main()
