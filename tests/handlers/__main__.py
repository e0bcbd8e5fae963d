"""Run random programs with real workers: python -m tests.handlers --seeds 1..500 --nodes 3"""

from __future__ import annotations

import logging
import sys
import traceback
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pprint import pformat

import click

from chronosdb.client.runtime.errors import leaf_exceptions
from chronosdb.node.runtime import gc_tuning
from tests.handlers.programs import generate
from tests.handlers.rules import Judge
from tests.handlers.world import run


def _prepare():
    logging.getLogger().addHandler(logging.NullHandler())  # Failing handlers are logged.
    gc_tuning.collect_rarely()
    gc_tuning.freeze_heap()


def _try(nodes, shows, seed):
    program = generate(seed, nodes)
    try:
        history = run(program)
    except ExceptionGroup as group:
        error = next(leaf_exceptions(group))
        return {"the program fails": "".join(traceback.format_exception(error, limit=-4))}
    if shows:
        _show(program, history)
    return Judge(program, history).violations()


def _show(program, history):
    click.echo(pformat(program, width=160, compact=True))
    for number, life in enumerate(history.lives):
        click.echo(f"worker {number}: {life.joined_s:.3f} to {life.left_s:.3f}, {life.stalls}")
    click.echo(f"restarts: {history.restarts}\ncancels: {history.cancels}")
    for call in history.calls:
        name = call.job.name if call.job else "urgent"
        worker = history.lives.index(call.life)
        failed = ", failed" if call.has_failed else ""
        click.echo(f"{call.start_s:.3f} to {call.end_s:.3f}: {name} on {worker}{failed}")


@click.command()
@click.option("--seeds", default="1..100", show_default=True, help="Ranges or seeds, with commas.")
@click.option("--nodes", type=click.Choice(["1", "3"]), default="1", show_default=True)
@click.option("-j", "jobs", type=click.IntRange(1), default=1, help="Parallel processes.")
@click.option("--show", "shows", is_flag=True, help="Print each program and its calls.")
def main(seeds, nodes, jobs, shows):
    """Run one program for each seed, and print the rules that its calls break."""
    spans = [part.split("..") for part in seeds.split(",")]
    seeds = [seed for span in spans for seed in range(int(span[0]), int(span[-1]) + 1)]
    failed = defaultdict(list)
    _prepare()
    with ProcessPoolExecutor(jobs, initializer=_prepare) as pool:
        results = (pool.map if jobs > 1 else map)(partial(_try, int(nodes), shows), seeds)
        for seed, violations in zip(seeds, results, strict=True):
            for rule, violation in violations.items():
                failed[rule].append(seed)
                click.echo(f"seed {seed}: {rule}: {violation}")
    for rule, own in failed.items():
        click.echo(f"{rule}: seeds {','.join(map(str, own))}")
    agreed = len(seeds) - len({seed for own in failed.values() for seed in own})
    click.echo(f"{agreed} of {len(seeds)} programs on {nodes} node(s) keep the rules")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
