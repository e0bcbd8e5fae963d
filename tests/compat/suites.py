"""Which of a release's tests run against this checkout, and the trees in which they do."""

import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import click

from tests.tidy.repository import ROOT, SOURCE_FOLDERS

#: The commits of the releases whose tests run, the newest first.
RELEASES: Final = (
    "b3045f4c",
    "acac091b",
    "994c856d",
    "ca23d066",
    "4b901be1",
    "e9666b98",
    "b0dd81d9",
    "331f9415",
    "125d5f5a",
    "7a1395b0",
)

#: These reach a node only through the network.
_THROUGH_SOCKETS: Final = (
    "tests/contrib",
    "tests/process/test_admin_commands.py",
    "tests/process/test_command_line.py",
    "tests/process/test_import_export.py",
    "tests/process/test_story_commands.py",
    "tests/process/test_sync_client.py",
    "tests/process/test_sync_direct.py",
    "tests/process/test_sync_leases.py",
    "tests/process/test_topic_update_command.py",
    "tests/process/test_worker_command.py",
)
_PUBLIC: Final = (
    *_THROUGH_SOCKETS,
    "tests/client",
    "tests/node/frontends/http",
    "tests/node/schedules",
    "tests/node/webhooks",
    "tests/process/test_auth.py",
    "tests/process/test_examples.py",
    "tests/process/test_http_api.py",
    "tests/process/test_sync_lifetime.py",
    "tests/process/test_typed_input.py",
    "tests/process/test_webhooks.py",
    "tests/testing",
)

#: The present and the former folder of the node's modules that have moved.
_MOVED: Final = {"fired": "events", "processes": "workers", "runtime/*": "runtime"}
_ALIAS: Final = """\
import importlib, sys

sys.modules[__name__] = importlib.import_module({module!r})
"""

_START_CURRENT_NODE: Final = """\
import os, sys

def main():
    command = [sys.executable, "-P", "-m", "chronosdb.node", *sys.argv[1:]]
    os.execve(sys.executable, command, os.environ | {{"PYTHONPATH": {path!r}}})
"""


class Suite(NamedTuple):
    """Some of a release's tests, and how this checkout's code gets into the release's tree."""

    paths: tuple[str, ...]
    prepare: Callable[[Path], None]


def extract(revision: str, tree: Path) -> None:
    """Write the files of a commit into an empty directory."""
    command = ["git", "archive", revision]
    archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        raise click.ClickException(f"{revision} is not in this clone: run `git fetch --unshallow`")
    subprocess.run(["tar", "-xf", "-"], cwd=tree, input=archive.stdout, check=True)


def python_path(tree: Path) -> str:
    """Return the PYTHONPATH that selects a tree's sources."""
    return os.pathsep.join(str(tree / folder) for folder in SOURCE_FOLDERS)


def _replace_sources(tree: Path) -> None:
    for folder in SOURCE_FOLDERS:
        package = Path(folder, "chronosdb")
        shutil.rmtree(tree / package)
        shutil.copytree(ROOT / package, tree / package)
    _alias_moved_modules(tree / "node/chronosdb/node")


def _alias_moved_modules(node: Path) -> None:
    """Give the node's private modules their former names too, which the tests' helpers import."""
    for pattern, former in _MOVED.items():
        (node / former).mkdir(exist_ok=True)
        for path in node.glob(f"{pattern}/[!_]*.py"):
            module = ".".join(path.relative_to(node.parents[1]).with_suffix("").parts)
            (node / former / path.name).write_text(_ALIAS.format(module=module))


def _replace_node(tree: Path) -> None:
    """Let the release's `chronos-node` start this checkout's."""
    current = tree / "current"
    for folder in SOURCE_FOLDERS:
        shutil.copytree(ROOT / folder / "chronosdb", current / folder / "chronosdb")
    main = tree / "node/chronosdb/node/main.py"
    main.write_text(_START_CURRENT_NODE.format(path=python_path(current)))


SUITES: Final = {
    "programs": Suite(_PUBLIC, _replace_sources),
    "client": Suite(_THROUGH_SOCKETS, _replace_node),
}
