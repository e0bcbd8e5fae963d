"""Compare delivery with an ideal queue: python -m tests.ideal 1..200"""

import json
import logging
import sys
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from statistics import median

import click
from rich.console import Console
from rich.table import Table

from tests.ideal.comparing import TOLERANCES, compare, workload_of
from tests.support.seed_lists import parse_seeds


def _try(seed):
    logging.disable(logging.WARNING)  # Workers and nodes complain of their abrupt end.
    workload = workload_of(seed)
    return f"{workload} and {len(workload.idle)} idle topics", compare(workload)


def _summary(results):
    table = Table("figure", "allowed", "over", "median share", "worst share", "worst case")
    for name, (factor, slack_s) in TOLERANCES.items():
        worst = {
            seed: max((one for one in figures if one.name == name), key=lambda one: one.share)
            for seed, figures in results.items()
            if any(one.name == name for one in figures)
        }
        if not worst:
            continue
        seed = max(worst, key=lambda one: worst[one].share)
        table.add_row(
            name,
            f"{factor} times + {slack_s} s" if slack_s else str(factor),
            str(sum(one.share > 1 for one in worst.values())),
            f"{median(one.share for one in worst.values()):.2f}",
            f"{worst[seed].share:.2f}",
            f"{seed}: {worst[seed]}",
        )
    return table


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("seeds", callback=parse_seeds)
@click.option("-j", "jobs", type=click.IntRange(1), default=1, help="Parallel processes.")
@click.option("--record", type=click.File("w"), help="Write all figures to this file, as JSON.")
def main(seeds, jobs, record):
    """Run one workload for each seed, and print the waits that exceed what is allowed.

    SEEDS are numbers and ranges, as in `1..50,77`. A *share* is a time as a part of what is allowed.
    """
    results = {}
    # A spawned process could not import the functions of `__main__`.
    with ProcessPoolExecutor(jobs, get_context("fork")) as pool:
        tried = (pool.map if jobs > 1 else map)(_try, seeds)
        for seed, (workload, figures) in zip(seeds, tried, strict=True):
            results[seed] = figures
            if over := [str(one) for one in figures if one.share > 1]:
                click.echo(f"{seed}: {'; '.join(over)}\n    {workload}")
    if record:
        json.dump(results, record)
    Console(width=140).print(_summary(results))
    failed = sum(any(one.share > 1 for one in figures) for figures in results.values())
    click.echo(f"{len(seeds) - failed} of {len(seeds)} workloads are close to the ideal queue")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
