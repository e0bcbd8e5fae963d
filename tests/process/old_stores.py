"""Lets an earlier release write a store."""

import subprocess
import sys
from contextlib import contextmanager
from textwrap import dedent, indent

import click
import pytest

from tests.support.releases import extract


def run_client(node, code):
    """Run code with a client `db` in a new process, which has the node's version. Return its output."""
    program = (
        "import time\nfrom chronosdb.client import Event, sync\n"
        f"with sync.connect({node.address!r}) as db:\n{indent(dedent(code), ' ')}"
    )
    return subprocess.check_output([sys.executable, "-P", "-c", program], text=True, timeout=60)


@contextmanager
def released(commit, tmp_path):
    """Let the processes that start during a block run a release."""
    try:
        _, variable = extract(commit, tmp_path / "source")
    except click.ClickException as error:
        pytest.skip(error.message)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(*variable.split("=", 1))
        yield
