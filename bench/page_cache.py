"""Move the files of a node out of or into the operating system's page cache."""

import os
from collections.abc import Iterator
from contextlib import suppress
from io import FileIO
from pathlib import Path


def evict(directory: Path) -> None:
    """Drop every file below `directory` from the page cache."""
    for file in _files(directory):
        os.fdatasync(file.fileno())  # the kernel does not drop dirty pages
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def preload(directory: Path) -> None:
    """Read every file below `directory` into the page cache, as far as memory allows."""
    buffer = bytearray(1 << 20)
    for file in _files(directory):
        while file.readinto(buffer):
            pass


def _files(directory: Path) -> Iterator[FileIO]:
    for path in directory.rglob("*"):
        if path.is_file():
            # A running node may delete a file at any time.
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                yield file
