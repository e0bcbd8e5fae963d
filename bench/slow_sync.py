"""Gives servers the fsync of a network volume, on a fast disk."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from bench.errors import BenchError


@contextmanager
def slow_sync(sync_ms: float) -> Iterator[None]:
    """Make each fsync last at least `sync_ms` in the processes that start inside this context."""
    if not sync_ms:
        yield
        return
    with TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)  # PostgreSQL runs as another user.
        library = f"{directory}/slow_sync.so"
        source = str(Path(__file__).with_suffix(".c"))
        command = ["cc", "-shared", "-fPIC", f"-DSYNC_NS={round(sync_ms * 1e6)}", source]
        try:
            subprocess.run([*command, "-o", library], check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise BenchError(f"a slow disk needs a C compiler: install gcc ({error})") from None
        with patch.dict(os.environ, LD_PRELOAD=library):
            yield
