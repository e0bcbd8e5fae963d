"""Run random programs against the model: python -m tests.spec --seeds 1..500 --nodes 3"""

import logging
import sys
import traceback
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

import click

from chronosdb.node.runtime.resources import gc_tuning
from tests.spec import coverage
from tests.spec.audit import Disagreement
from tests.spec.programs import explore, kind_of, shrink


def _prepare():
    logging.getLogger().addHandler(logging.NullHandler())  # Faults make the nodes warn.
    gc_tuning.collect_rarely()
    gc_tuning.freeze_heap()


def _try(nodes, seed):
    cells = Counter()
    _, error = explore(seed, nodes, cells)
    return error and kind_of(error), cells


def _report(seed, nodes):
    program, error = explore(seed, nodes)
    program, error = shrink(program, error)
    if not isinstance(error, Disagreement):
        traceback.print_exception(error, limit=-4, file=sys.stdout)
    click.echo(f"{program}\n{error}\n")


@click.command()
@click.option("--seeds", default="1..100", show_default=True, help="Ranges or seeds, with commas.")
@click.option("--nodes", type=click.Choice(["1", "3"]), default="1", show_default=True)
@click.option("-j", "jobs", type=click.IntRange(1), default=1, help="Parallel processes.")
@click.option("--shrink", "shrunk", default=1, help="Programs to shrink per kind of disagreement.")
@click.option("--table", is_flag=True, help="Show the coverage table, and fail if it has a gap.")
def main(seeds, nodes, jobs, shrunk, table):
    """Run one program for each seed, and print a short one for each kind of disagreement."""
    spans = [part.split("..") for part in seeds.split(",")]
    seeds = [seed for span in spans for seed in range(int(span[0]), int(span[-1]) + 1)]
    failed = defaultdict(list)
    reached = Counter()
    _prepare()
    # A spawned process could not import the functions of `__main__`.
    with ProcessPoolExecutor(jobs, get_context("fork"), initializer=_prepare) as pool:
        results = (pool.map if jobs > 1 else map)(partial(_try, int(nodes)), seeds)
        for seed, (kind, cells) in zip(seeds, results, strict=True):
            reached += cells
            if kind:
                failed[kind].append(seed)
                click.echo(f"seed {seed}: {kind}")
                if len(failed[kind]) <= shrunk:
                    _report(seed, int(nodes))
    gaps = coverage.unreached(reached) if table else []
    if table:
        click.echo(f"{coverage.table(reached)}\nunreached cells: {gaps}")
    for kind, own in failed.items():
        click.echo(f"{kind}: seeds {','.join(map(str, own))}")
    agreed = len(seeds) - sum(map(len, failed.values()))
    click.echo(f"{agreed} of {len(seeds)} programs on {nodes} node(s) agree with the model")
    sys.exit(bool(failed or gaps))


if __name__ == "__main__":
    main()
