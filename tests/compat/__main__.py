"""Run the tests of the last release, taken from git, against this checkout.

    python -m tests.compat [--suite NAME] [--share K N] [TEST…]

The suite `programs` runs the release's tests of public behavior on today's code. The suite `client`
keeps the release's client, commands and integrations, and gives them today's node.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import click
from pytest import ExitCode  # noqa: PT013

from tests.compat import selection
from tests.compat.differences import differences
from tests.compat.suites import SUITES
from tests.support.releases import PREVIOUS, python_path, write_tree

_PYTEST: Final = (
    sys.executable,
    *("-m", "pytest"),
    *("--quiet", "--tb=short"),
    *("-m", "not soak"),
    *("-p", "compat_selection"),
    "--continue-on-collection-errors",
    # Hypothesis cannot see referrers in the frozen heap. Today's pyproject.toml has this filter too.
    *("-W", "ignore:It looks like `register_random` was passed an object"),
    *("-o", "faulthandler_timeout=300"),
    *("-o", "faulthandler_exit_on_timeout=true"),
)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--suite", "suites", multiple=True, type=click.Choice(SUITES), default=tuple(SUITES))
@click.option(
    "--share",
    type=(int, click.IntRange(1)),
    default=(0, 1),
    metavar="K N",
    help="Run one test in N. Any N consecutive values of K cover all.",
)
@click.argument("tests", nargs=-1)
def main(suites: Sequence[str], share: tuple[int, int], tests: Sequence[str]) -> None:
    """Run the released TESTS (default: all of public behavior) against this checkout."""
    broken = []
    for suite in suites:
        click.secho(f"{PREVIOUS}: {suite}", bold=True)
        if not _passes(suite, share, tests):
            broken.append(suite)
    if broken:
        raise click.ClickException(
            f"tests of the suite {' and '.join(broken)} fail. Fix the product; or, if a test expects"
            " what the manual did not promise, list it in tests/compat/differences.toml"
        )


def _passes(suite: str, share: tuple[int, int], tests: Sequence[str]) -> bool:
    entries = differences(suite)
    differing = [test for entry in entries for test in entry.tests]
    command = [*_PYTEST, "--share", *map(str, share)]
    command += [f"--differs={name}" for name in differing]
    command += [f"--ignore={name}" for name in differing if name.endswith(".py")]
    command += tests or SUITES[suite].paths
    with TemporaryDirectory(prefix="compat-") as folder:
        tree = Path(folder)
        write_tree(PREVIOUS, tree)
        SUITES[suite].prepare(tree)
        for edit in (edit for entry in entries for edit in entry.edits):
            edit.apply(tree)
        shutil.copy(selection.__file__, tree / "compat_selection.py")
        environment = os.environ | {"PYTHONPATH": python_path(tree)}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        code = subprocess.call(command, cwd=tree, env=environment)
        if code == ExitCode.TESTS_FAILED:
            # A released test that depends on the machine's speed cannot be repaired.
            click.echo("running the failed tests again: a break fails every time")
            code = subprocess.call([*command, "--last-failed"], cwd=tree, env=environment)
    return code == ExitCode.OK


if __name__ == "__main__":
    main()
