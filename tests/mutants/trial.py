"""Run a check in a private copy of the tree, with or without a mutant.

The checkout is never modified. PYTHONPATH points to the copy and takes precedence over the editable
installation, including in subprocesses.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter

from tests.mutants.table import PRODUCT, ROOT, Mutant

#: Use fixed examples, skip shrinking and stop at the first failure.
PYTEST = (
    *("-m", "pytest"),
    "-x",
    "-q",
    "-rfE",
    *("-p", "no:cacheprovider"),
    *("-p", "tests.mutants.plugin"),
    "--hypothesis-seed=0",
)
#: The time limit on unmodified code, where a check runs to completion.
CONTROL_BUDGET_S = 120
#: The random programs of `--random`, and the time limit of all of them.
PROGRAMS = "tests/handlers/test_programs.py::test_busy_workers_keep_the_rules"
PROGRAMS_BUDGET_S = 600
_FAILED = re.compile(r"^(?:FAILED|ERROR) (tests/.+?)(?: - (.*))?$", re.MULTILINE)
_TESTS_FAILED = 1


class Verdict(Enum):
    """The outcome of a mutant trial."""

    CAUGHT = "caught"
    SURVIVED = "SURVIVED"
    TOO_SLOW = "TOO SLOW"
    #: The tests were not found or could not be imported.
    BROKEN = "BROKEN"


@dataclass(frozen=True, slots=True)
class Trial:
    """The result of running one check."""

    verdict: Verdict
    #: The test that failed, and its error message.
    by: str
    why: str
    seconds: float
    #: The full pytest output.
    output: str


def copy_tree(source: Path, target: Path) -> None:
    """Copy the repository without dotfiles. Bytecode is included to speed up imports."""
    shutil.copytree(
        source, target, ignore=shutil.ignore_patterns(".*", "node_modules"), dirs_exist_ok=True
    )


def try_mutant(pristine: Path, mutant: Mutant) -> Trial:
    """Run the mutant's check against the mutant.

    Raises:
        TableError: its patch does not apply.
    """
    mutated = mutant.mutated(pristine)
    with TemporaryDirectory(prefix="mutant-") as folder:
        tree = Path(folder)
        # Linking is much faster than copying, but the mutated file must not be a link.
        shutil.copytree(pristine, tree, copy_function=os.link, dirs_exist_ok=True)
        (tree / mutant.file).unlink()
        (tree / mutant.file).write_text(mutated)
        return _check(tree, mutant.selection, mutant.budget_s)


def try_control(pristine: Path, selection: tuple[str, ...]) -> Trial:
    """Run a check on unmodified code, where it must pass."""
    with TemporaryDirectory(prefix="control-") as folder:
        tree = Path(folder)
        copy_tree(pristine, tree)
        return _check(tree, selection, CONTROL_BUDGET_S)


def passing_programs(pristine: Path) -> tuple[str, ...]:
    """Select the random programs that pass on unmodified code. Only those can catch a mutant."""
    trial = _check(pristine, (PROGRAMS, "--maxfail=0"), PROGRAMS_BUDGET_S)
    if trial.verdict not in {Verdict.SURVIVED, Verdict.CAUGHT}:
        raise RuntimeError(
            f"the random programs did not run: {trial.verdict.value}\n{trial.output}"
        )
    return PROGRAMS, *(f"--deselect={test}" for test, _ in _FAILED.findall(trial.output))


def imported_from(tree: Path) -> Path:
    """Return the path from which a check in `tree` imports the product."""
    code = "import chronosdb.node; print(chronosdb.node.__file__)"
    command = [sys.executable, "-c", code]
    said = subprocess.run(
        command, cwd=tree, env=_environment(tree), capture_output=True, text=True, check=True
    )
    return Path(said.stdout.strip())


def _environment(tree: Path) -> dict[str, str]:
    roots = [tree, *(tree / folder for folder in PRODUCT)]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, roots)), "COLUMNS": "1000"}


def _check(tree: Path, selection: tuple[str, ...], budget_s: float) -> Trial:
    began_s = perf_counter()
    process = subprocess.Popen(
        [sys.executable, *PYTEST, *selection],
        cwd=tree,
        env=_environment(tree),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        output, _ = process.communicate(timeout=budget_s)
        verdict = verdict_of(process.returncode)
    except subprocess.TimeoutExpired:
        output = ""
        verdict = Verdict.TOO_SLOW
    finally:
        # Also kill any processes that the tests started.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    found = _FAILED.search(output)
    by, why = (found[1], found[2] or "") if found else ("", "")
    return Trial(verdict, by, why, perf_counter() - began_s, output)


def verdict_of(exit_code: int) -> Verdict:
    """Map a pytest exit code to a verdict."""
    if exit_code == 0:
        return Verdict.SURVIVED
    return Verdict.CAUGHT if exit_code == _TESTS_FAILED else Verdict.BROKEN


def copy_of(checkout: Path, target: Path) -> None:
    """Snapshot the checkout, so that later edits do not affect running trials."""
    copy_tree(checkout, target)
    found = imported_from(target)
    if not found.is_relative_to(target):
        raise RuntimeError(f"tests would import {found} instead of the mutated copy")


__all__ = [
    "ROOT",
    "Trial",
    "Verdict",
    "copy_of",
    "passing_programs",
    "try_control",
    "try_mutant",
    "verdict_of",
]
