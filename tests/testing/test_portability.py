"""`chronosdb.testing` on systems that cannot run a real node."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.long
def test_the_broker_needs_neither_leveldb_nor_linux() -> None:
    command = [sys.executable, Path(__file__).with_name("without_linux.py")]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout == "hello", ended.stderr
