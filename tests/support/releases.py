"""The release that this version must work with, and the sources of any commit."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import click

from tests.tidy.repository import ROOT, SOURCE_FOLDERS

#: The commit of the last release. Only its folder in `tests/released` has recorded interfaces.
[PREVIOUS] = (path.parent.name for path in ROOT.glob("tests/released/*/surface.json"))

#: The command prefix that selects a version; empty for the current one.
Version = tuple[str, ...]
CURRENT: Final[Version] = ()


def write_tree(revision: str, tree: Path, *folders: str) -> None:
    """Write some or all of the files of a commit into an empty directory."""
    command = ["git", "archive", revision, *folders]
    archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        raise click.ClickException(f"{revision} is not in this clone: run `git fetch --unshallow`")
    subprocess.run(["tar", "-xf", "-"], cwd=tree, input=archive.stdout, check=True)


def python_path(tree: Path) -> str:
    """Return the PYTHONPATH that selects a tree's sources."""
    return os.pathsep.join(str(tree / folder) for folder in SOURCE_FOLDERS)


def extract(revision: str, directory: Path) -> Version:
    """Extract the sources of a commit into a new directory. They use this environment's libraries."""
    directory.mkdir()
    write_tree(revision, directory, *SOURCE_FOLDERS)
    version = ("env", f"PYTHONPATH={python_path(directory)}")
    probe = "import chronosdb.client as c; print(c.__file__)"
    imported = subprocess.check_output([*version, sys.executable, "-c", probe], text=True)
    assert imported.startswith(str(directory)), imported
    return version


def level_of(version: Version) -> int:
    """Return the highest feature level that a version supports."""
    probe = "import chronosdb.raft as r; print(int(r.LATEST_LEVEL))"
    return int(subprocess.check_output([*version, sys.executable, "-c", probe]))
