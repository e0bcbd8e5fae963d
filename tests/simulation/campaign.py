"""Run many simulation seeds in parallel and summarize the results."""

import gc
import multiprocessing
import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, as_completed
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import cycle, islice
from multiprocessing.queues import SimpleQueue
from typing import Final, final

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from tests.simulation.run import Result

#: The maximum number of characters printed per violation.
_SHOWN_CHARS: Final = 3000


@final
@dataclass(slots=True)
class Campaign:
    """The combined results of many runs."""

    runs: int = 0
    simulated_s: float = 0
    cpu_s: float = 0
    events: int = 0
    lines: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    transactions: Counter[str] = field(default_factory=Counter)
    withdrawals: Counter[str] = field(default_factory=Counter)
    controls: Counter[str] = field(default_factory=Counter)
    keys: Counter[str] = field(default_factory=Counter)
    violations: dict[int, tuple[str, ...]] = field(default_factory=dict)
    digests: dict[int, str] = field(default_factory=dict)
    replayed: int = 0
    #: Seeds whose second run had a different digest.
    differing: list[int] = field(default_factory=list)

    def add(self, result: Result) -> None:
        """Add a run to the totals. For a repeated seed, only compare the digest."""
        if result.seed in self.digests:
            self.replayed += 1
            if self.digests[result.seed] != result.digest:
                self.differing.append(result.seed)
            return
        self.digests[result.seed] = result.digest
        self.runs += 1
        self.simulated_s += result.simulated_s
        self.cpu_s += result.cpu_s
        self.events += result.events
        self.lines += result.lines
        self.faults.update(result.faults)
        self.withdrawals.update(result.withdrawals)
        self.controls.update(result.controls)
        self.keys.update(result.keys)
        if result.transactions:
            self.transactions.update({"seeds": 1, **result.transactions})
        if result.violations:
            self.violations[result.seed] = result.violations

    @property
    def clean(self) -> bool:
        """Whether all runs were reproducible and free of violations."""
        return not self.violations and not self.differing


def campaign(
    seeds: Sequence[int],
    jobs: int,
    replayed: float,
    run_one: Callable[[int], Result],
    console: Console,
) -> Campaign:
    """Run every seed, then repeat the fraction `replayed` under another hash seed."""
    total = Campaign()
    with Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(),
        console=console,
    ) as progress:
        again = seeds[:: round(1 / replayed)] if replayed else []
        bar = progress.add_task("seeds", total=len(seeds) + len(again))
        for some in (seeds, again):
            for result in _results(some, jobs, run_one):
                total.add(result)
                progress.advance(bar)
                for text in result.violations if some is seeds else ():
                    progress.console.print(
                        f"seed {result.seed}: {text[-_SHOWN_CHARS:]}", markup=False
                    )
    return total


def show(total: Campaign, elapsed_s: float, again: str, console: Console) -> None:
    """Print the totals, and a command that reproduces each failing seed."""
    table = Table(show_header=False, box=None)
    rows: list[tuple[str, object]] = [
        ("seeds", total.runs),
        ("simulated", f"{total.simulated_s:,.0f} s"),
        (
            "took",
            f"{elapsed_s:,.0f} s, {total.simulated_s / total.cpu_s:,.0f} simulated s per s of a core",
        ),
        ("events", f"{total.events:,}"),
        ("history lines", f"{total.lines:,}"),
        ("faults", f"{total.faults.total():,}"),
        *((f"  {kind}", f"{number:,}") for kind, number in sorted(total.faults.items())),
        *((f"I20: {kind}", f"{number:,}") for kind, number in total.transactions.items()),
        *((f"I4: {kind}", f"{number:,}") for kind, number in sorted(total.withdrawals.items())),
        *((f"I24: {kind}", f"{number:,}") for kind, number in total.controls.items()),
        *((kind, f"{number:,}") for kind, number in total.keys.items()),
        ("run twice", f"{total.replayed}, {len(total.differing)} with a different digest"),
        ("violations", f"in {len(total.violations)} seeds"),
    ]
    for name, value in rows:
        table.add_row(name, str(value))
    console.print(table)
    for seed in sorted({*total.violations, *total.differing}):
        console.print(f"python -m tests.simulate {again} --seed {seed} --verbose")


def _results(seeds: Sequence[int], jobs: int, run_one: Callable[[int], Result]) -> Iterator[Result]:
    # Each spawned interpreter has its own hash seed, which exposes any dependence on hash order.
    context = multiprocessing.get_context("spawn")
    processors = context.SimpleQueue()
    allowed = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else {0}
    for processor in islice(cycle(allowed), jobs):
        processors.put(processor)
    with ProcessPoolExecutor(
        jobs, mp_context=context, initializer=_init_worker, initargs=(processors,)
    ) as pool:
        futures: list[Future[Result]] = [pool.submit(_run, run_one, seed) for seed in seeds]
        for future in as_completed(futures):
            yield future.result()


def _init_worker(processors: SimpleQueue[int]) -> None:
    """Initialize a worker process."""
    # Exclude long-lived objects from garbage collection.
    gc.freeze()
    # A run's threads alternate, which is 20% faster when they are pinned to one CPU.
    with suppress(AttributeError, OSError):  # Pinning may be unsupported or not permitted.
        os.sched_setaffinity(0, {processors.get()})


def _run(run_one: Callable[[int], Result], seed: int) -> Result:
    return replace(run_one(seed), history=b"")
