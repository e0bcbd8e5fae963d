"""A real file system that is small enough to fill."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

MIB = 1024 * 1024


@contextmanager
def small_disk(directory: Path, nbytes: int) -> Iterator[Path]:
    """Mount a tmpfs of `nbytes`, or skip the test if mounting is not permitted."""
    directory.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={nbytes}", "tmpfs", str(directory)]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"{' '.join(command)}: {done.stderr.decode().strip()}")
    try:
        yield directory
    finally:
        # Unmount lazily, because the node runs until fixture teardown.
        subprocess.run(["umount", "--lazy", str(directory)], check=True)
