"""Run every reliability campaign in turn, each for a share of the time.

    python -m tests.prove --minutes 3 --seed 17      (make prove, make campaign HOURS=8)

docs/reliability.md describes the campaigns. The seed and the minutes determine the amount of work,
which is the same on every host and takes about that long on two cores.
"""

import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import click
from rich.console import Console
from rich.table import Table

from tests.spec.job_generator import JOB_SEEDS

ROOT: Final = Path(__file__).parents[1]
#: Long runs are split into rounds of this length, each with a new seed.
ROUND_MINUTES: Final = 30.0
#: The number of output lines of a failed campaign to repeat in the summary.
LAST_WORDS_LINES: Final = 30


@dataclass(frozen=True, slots=True)
class Budget:
    """The duration, seed and parallelism of one round."""

    minutes: float
    seed: int
    jobs: int

    def amount(self, per_minute: float) -> int:
        """Scale a count per minute of the whole round to this budget."""
        return max(1, round(per_minute * self.minutes))


@dataclass(frozen=True, slots=True)
class Machine:
    """A named campaign and its command."""

    name: str
    #: Arguments of `python -m`.
    command: Callable[[Budget], list[str]]


def _simulation(budget: Budget) -> list[str]:
    span = _seeds(budget, 3)
    return ["tests.simulate", "--seeds", span, "-j", str(budget.jobs), "--check-replay", "1%"]


def _clusters(budget: Budget) -> list[str]:
    return [
        "tests.simulate",
        *("--nodes", "3"),
        *("--trouble", "4"),
        *("--seeds", _seeds(budget, 3)),
        *("-j", str(budget.jobs)),
        *("--check-replay", "5%"),
    ]


def _crash_states(budget: Budget) -> list[str]:
    states = budget.amount(3_000)
    first = budget.seed * 10_000
    return ["tests.crash", "--states", str(states), "--seed", str(first), "-j", str(budget.jobs)]


def _load(budget: Budget, *options: str) -> list[str]:
    return ["tests.process.load", *options, "--seed", str(budget.seed)]


def _kills(budget: Budget) -> list[str]:
    amount = ("--minutes", "0", "--count", str(budget.amount(1)))
    return _load(budget, "--faults", "kill,startup", "--every", "0.3", *amount)


def _mixed_load(budget: Budget) -> list[str]:
    minutes = f"{budget.minutes * 0.04:.2f}"
    return _load(budget, "--faults", "kill,startup,stop,views", "--minutes", minutes)


def _faults(budget: Budget) -> list[str]:
    return _load(budget, "--every", "0.6", "--minutes", f"{budget.minutes * 0.05:.2f}")


def _models(budget: Budget) -> list[str]:
    return [
        "tests.models",
        *("--rounds", str(budget.amount(0.12))),
        *("--seed", str(budget.seed)),
        *("-j", str(budget.jobs)),
    ]


def _seeds(budget: Budget, per_minute: float, within: range | None = None) -> str:
    first = budget.seed * 10_000
    first = first if within is None else within[first % len(within)]
    return f"{first}..{first + budget.amount(per_minute) - 1}"


def _specification(nodes: int, per_minute: float, budget: Budget) -> list[str]:
    seeds = f"{_seeds(budget, per_minute)},{_seeds(budget, per_minute / 4, JOB_SEEDS)}"
    return ["tests.spec", "--nodes", str(nodes), "--seeds", seeds, "-j", str(budget.jobs)]


def _handlers(budget: Budget) -> list[str]:
    kinds = {"cluster": 0.4, "node": 4, "busy": 1.4, "jobs": 1}
    seeds = (f"{kind}:{_seeds(budget, per_minute)}" for kind, per_minute in kinds.items())
    return ["tests.handlers", *seeds, "-j", str(budget.jobs)]


def _fuzzing(budget: Budget) -> list[str]:
    each = max(0.01, budget.minutes * 0.002)
    return [
        "tests.fuzz",
        *("--minutes", f"{each:.3f}"),
        *("--seed", str(budget.seed)),
        *("-j", str(budget.jobs)),
    ]


MACHINES: Final = (
    Machine("standalone simulation", _simulation),
    Machine("cluster simulation", _clusters),
    Machine("crash states", _crash_states),
    Machine("models", _models),
    Machine("specification", partial(_specification, 1, 8)),
    Machine("specification on a cluster", partial(_specification, 3, 0.4)),
    Machine("handlers", _handlers),
    Machine("kill -9", _kills),
    Machine("mixed load", _mixed_load),
    Machine("real faults", _faults),
    Machine("fuzzing", _fuzzing),
)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one campaign."""

    command: list[str]
    seconds: float
    status: int
    #: The last lines of output; empty when writing to a terminal.
    last_words: str


@click.command()
@click.option("--minutes", type=click.FloatRange(0.2), default=10.0, show_default=True)
@click.option("--hours", type=click.FloatRange(0.1), help="Run this long, in 30-minute rounds.")
@click.option("--seed", type=click.IntRange(0), default=1, show_default=True)
@click.option("-j", "--jobs", type=click.IntRange(1, 64), default=2, show_default=True)
def main(*, minutes: float, hours: float | None, seed: int, jobs: int) -> None:
    """Run every reliability campaign. Exit with 1 if any fails."""
    console = Console()
    rounds = [minutes] if hours is None else _rounds(hours * 60)
    outcomes = [
        outcome
        for number, length in enumerate(rounds)
        for outcome in _round(Budget(length, seed + number, jobs), console)
    ]
    _print(outcomes, console)
    sys.exit(any(outcome.status for outcome in outcomes))


def _rounds(minutes: float) -> list[float]:
    whole = int(minutes // ROUND_MINUTES)
    return [ROUND_MINUTES] * whole or [minutes]


def _round(budget: Budget, console: Console) -> list[Outcome]:
    """Run each campaign in turn, continuing after failures."""
    outcomes = []
    for machine in MACHINES:
        command = machine.command(budget)
        console.rule(f"{machine.name}: python -m {' '.join(command)}")
        began_s = time.monotonic()
        status, last_words = _run(command, keep=not console.is_terminal)
        outcomes.append(Outcome(command, time.monotonic() - began_s, status, last_words))
    return outcomes


def _run(command: list[str], *, keep: bool) -> tuple[int, str]:
    """Run a module. Return its exit code and, if `keep` is set, its last lines of output."""
    words = [sys.executable, "-m", *command]
    if not keep:
        return subprocess.run(words, cwd=ROOT, check=False).returncode, ""
    lines = deque[str](maxlen=LAST_WORDS_LINES)
    piped = partial(subprocess.Popen[str], stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    with piped(words, cwd=ROOT, text=True, errors="replace") as process:
        assert process.stdout is not None
        for line in process.stdout:
            sys.stdout.write(line)
            lines.append(line)
    return process.returncode, "".join(lines)


def _print(outcomes: list[Outcome], console: Console) -> None:
    table = Table("command", "seconds", "guarantees", box=None)
    for outcome in outcomes:
        verdict = "kept" if outcome.status == 0 else f"[red]BROKEN[/] (exit code {outcome.status})"
        table.add_row(f"python -m {' '.join(outcome.command)}", f"{outcome.seconds:.0f}", verdict)
    console.rule("summary")
    console.print(table)
    # Repeat failures last, because CI shows only the end of a long log.
    for broken in (outcome for outcome in outcomes if outcome.status):
        console.rule(f"last output of {broken.command[0]}")
        console.print(broken.last_words, markup=False, highlight=False)


if __name__ == "__main__":
    main()
