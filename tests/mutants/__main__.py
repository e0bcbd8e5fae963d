"""Mutation testing: apply known bugs one at a time and check that a test catches each.

    python -m tests.mutants [-j 2] [--controls] [--random] [NAME…]

Each mutant is applied to a private copy of the tree, where its tests must fail within its time
budget. `--controls` first checks that those tests pass on unmodified code. `--random` tries random
programs in the place of each mutant's own tests, until one fails.
"""

import shlex
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter

import click
from rich.console import Console
from rich.markup import escape
from rich.progress import MofNCompleteColumn, Progress, TimeElapsedColumn
from rich.table import Table

from tests.compat.selection import is_in_share
from tests.mutants.table import ROOT, TABLES, Mutant, TableError, all_mutants, read_table
from tests.mutants.trial import (
    PROGRAMS_BUDGET_S,
    Trial,
    Verdict,
    copy_of,
    passing_programs,
    try_control,
    try_mutant,
)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("names", nargs=-1)
@click.option(
    "-j", "jobs", type=click.IntRange(1, 64), default=2, help="Number of parallel trials."
)
@click.option("--controls", is_flag=True, help="First run the tests on unmodified code.")
@click.option("--random", is_flag=True, help="Try random programs instead of each mutant's tests.")
@click.option(
    "--share",
    type=(int, click.IntRange(1)),
    default=(0, 1),
    metavar="K N",
    help="Try share K of N.",
)
@click.option(
    "--slowdown",
    type=click.IntRange(1),
    default=1,
    help="Multiply the time budgets, for a slow machine.",
)
@click.option(
    "-v",
    "--verbose",
    is_flag=True,
    help="Show why each test failed, and the test output for uncaught mutants.",
)
def main(
    names: tuple[str, ...],
    jobs: int,
    *,
    share: tuple[int, int],
    slowdown: int,
    controls: bool,
    random: bool,
    verbose: bool,
) -> None:
    """Apply the mutants or tables NAMES (default: all) and check that a test catches each."""
    console = Console()
    try:
        chosen = [
            replace(mutant, budget_s=slowdown * mutant.budget_s)
            for mutant in _chosen(all_mutants(), names)
            if is_in_share(mutant.name, *share)
        ]
        with TemporaryDirectory(prefix="mutants-") as folder:
            pristine = Path(folder)
            copy_of(ROOT, pristine)
            for mutant in chosen:
                mutant.mutated(pristine)
            if random:
                chosen = _with_programs(console, pristine, chosen)
            unfit = _run_controls(console, pristine, chosen, jobs) if controls else 0
            failed = _run_mutants(console, pristine, chosen, jobs, verbose=verbose)
    except TableError as error:
        raise click.ClickException(str(error)) from error
    sys.exit(1 if failed or unfit else 0)


def _chosen(mutants: Sequence[Mutant], names: Sequence[str]) -> list[Mutant]:
    tables = {path.name: path for path in TABLES.glob("*.toml")}
    rows = [mutant.name for name in names if name in tables for mutant in read_table(tables[name])]
    names = rows + [name for name in names if name not in tables]
    unknown = set(names) - {mutant.name for mutant in mutants}
    if unknown:
        raise click.UsageError(f"unknown mutants: {', '.join(sorted(unknown))}")
    return [mutant for mutant in mutants if not names or mutant.name in names]


def _with_programs(console: Console, pristine: Path, chosen: Iterable[Mutant]) -> list[Mutant]:
    """Return the mutants with the random programs as their checks."""
    selection = passing_programs(pristine)
    for option in selection[1:]:
        console.print(f"fails without a bug: {option.partition('::')[2]}", markup=False)
    check = shlex.join(selection)
    return [replace(mutant, check=check, budget_s=PROGRAMS_BUDGET_S) for mutant in chosen]


def _run_controls(console: Console, pristine: Path, chosen: Iterable[Mutant], jobs: int) -> int:
    """Run every check on unmodified code and return the number that fail."""
    selections = list(dict.fromkeys(mutant.selection for mutant in chosen))
    work = [partial(try_control, pristine, selection) for selection in selections]
    unfit = 0
    for selection, trial in zip(selections, _all(console, "controls", work, jobs), strict=True):
        if trial.verdict is not Verdict.SURVIVED:
            unfit += 1
            console.print(f"[red]control failed: {trial.verdict.value}[/] {' '.join(selection)}")
            console.print(trial.output, markup=False, highlight=False)
    console.print(f"{len(selections) - unfit} of {len(selections)} checks pass without a bug")
    return unfit


def _run_mutants(
    console: Console, pristine: Path, chosen: Sequence[Mutant], jobs: int, *, verbose: bool
) -> int:
    """Try the chosen mutants and return the number that were not caught."""
    began_s = perf_counter()
    work = [partial(try_mutant, pristine, mutant) for mutant in chosen]
    trials = _all(console, "mutants", work, jobs)
    table = Table("mutant", "breaks", "caught by", "seconds", "budget")
    for mutant, trial in zip(chosen, trials, strict=True):
        table.add_row(
            mutant.name,
            mutant.promise,
            _caught_by(trial, verbose=verbose),
            f"{trial.seconds:.1f}",
            str(mutant.budget_s),
        )
        if verbose and trial.verdict is not Verdict.CAUGHT:
            console.print(f"{mutant.name}: {mutant.bug}\n{trial.output}", markup=False)
    console.print(table)
    caught = sum(trial.verdict is Verdict.CAUGHT for trial in trials)
    console.print(
        f"{caught} of {len(trials)} mutants caught in {perf_counter() - began_s:.0f} s"
        f" ({sum(trial.seconds for trial in trials):.0f} s of checks)"
    )
    return len(trials) - caught


def _caught_by(trial: Trial, *, verbose: bool) -> str:
    if trial.verdict is not Verdict.CAUGHT:
        return f"[bold red]{trial.verdict.value}[/]"
    test = escape(trial.by.removeprefix("tests/"))
    return f"{test}\n[dim]{escape(trial.why[:160])}[/]" if verbose else test


def _all[T](console: Console, what: str, work: Sequence[Callable[[], T]], jobs: int) -> list[T]:
    """Run `work` in parallel with a progress bar and return the results in order."""
    columns = (*Progress.get_default_columns()[:2], MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=console) as progress, ThreadPoolExecutor(jobs) as pool:
        task = progress.add_task(what, total=len(work))
        futures = [pool.submit(one) for one in work]
        try:
            for _ in as_completed(futures):
                progress.advance(task)
        except BaseException:
            pool.shutdown(cancel_futures=True)
            raise
        return [future.result() for future in futures]


if __name__ == "__main__":
    main()
