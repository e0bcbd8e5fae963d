"""Which of the last release's tests run against this checkout, and the trees in which they do."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.releases import python_path
from tests.tidy.repository import ROOT, SOURCE_FOLDERS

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
#: These use the product as programs do. The others use private names, which are free to change.
_PUBLIC: Final = (
    *_THROUGH_SOCKETS,
    "tests/process/test_auth.py",
    "tests/process/test_examples.py",
    "tests/process/test_http_api.py",
    "tests/process/test_sync_lifetime.py",
    "tests/process/test_typed_input.py",
    "tests/process/test_webhooks.py",
    "tests/tasks",
    "tests/testing",
)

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


def _replace_sources(tree: Path) -> None:
    for folder in SOURCE_FOLDERS:
        package = Path(folder, "chronosdb")
        shutil.rmtree(tree / package)
        shutil.copytree(ROOT / package, tree / package)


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
