"""Support for running with closed standard streams, as in `chronos … 2>&-`."""

import os
import sys
from pathlib import Path


def open_closed_streams() -> None:
    """Open the null device for each closed standard stream, before any other file is opened.

    Otherwise a file or socket would reuse the descriptor and receive stray output.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            stream = Path(os.devnull).open(mode)  # noqa: SIM115 - stays open until exit
            os.set_inheritable(stream.fileno(), True)
            setattr(sys, name, stream)
