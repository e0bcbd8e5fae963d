"""Run the tests of each extra on the lowest versions that it allows.

    python -m tests.compat.lowest [NAME…]

The versions are installed into a temporary folder that precedes the environment's.
"""

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from tempfile import TemporaryDirectory
from typing import Final

import click
from packaging.requirements import Requirement

from chronosdb.common.values.decoding import LOWEST_PYDANTIC
from tests.tidy.repository import ROOT, pyproject

#: By extra. "core" stands for the required libraries. No extra installs pydantic.
TESTS: Final = {
    "core": ["tests/client/worker", "tests/node/frontends/http", "tests/process/test_restarts.py"],
    "celery": ["tests/contrib", "tests/deploys/test_beat.py", "-k", "celery"],
    "django": ["tests/contrib", "-k", "django"],
    "kafka": ["tests/node/frontends/kafka"],
    "otel": ["tests/contrib/test_otel.py"],
    "outbox": ["tests/contrib", "-k", "test_outbox"],
    "pydantic": ["tests/client/worker", "-k", "pydantic or round_trip"],
    "reload": ["tests/process/test_worker_container.py", "-k", "reload", "-m", ""],
    "sentry": ["tests/contrib/test_sentry.py"],
    "testing": ["tests/testing"],
}
#: What the tests need in a matching version.
_COMPANIONS: Final = {"otel": ["opentelemetry-sdk"]}


def lowest(name: str) -> Iterator[str]:
    """Yield a requirement for the lower bound of each of an extra's libraries."""
    project = pyproject()["project"]
    declared = project["optional-dependencies"] | {
        "core": project["dependencies"],
        "pydantic": ["pydantic>={}.{}".format(*LOWEST_PYDANTIC)],
    }
    for line in declared[name]:
        if any(bound.operator == ">=" for bound in Requirement(line).specifier):
            yield line.replace(">=", "==", 1)


def _passes(name: str) -> bool:
    requirements = [*lowest(name), *_COMPANIONS.get(name, ())]
    click.secho(f"{name}: {' '.join(requirements)}", bold=True)
    with TemporaryDirectory(prefix="lowest-") as folder:
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-warn-conflicts"]
        if subprocess.call([*pip, "--target", folder, *requirements]):
            return False
        pytest = [sys.executable, "-m", "pytest", "--quiet", "--tb=short", "-m", "not soak"]
        environment = os.environ | {"PYTHONPATH": folder}
        return subprocess.call([*pytest, *TESTS[name]], cwd=ROOT, env=environment) == 0


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("names", nargs=-1, type=click.Choice(TESTS))
def main(names: Sequence[str]) -> None:
    """Test the extras NAMES (default: all) on their lowest versions."""
    if failed := [name for name in names or TESTS if not _passes(name)]:
        raise click.ClickException(
            f"{', '.join(failed)}: support these versions, or raise the bounds"
        )


if __name__ == "__main__":
    main()
