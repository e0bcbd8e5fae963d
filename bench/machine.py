"""Identification of the machine and commit being measured."""

import os
import platform
import subprocess
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Machine:
    """The machine that runs both the nodes and the clients."""

    cpus: int
    python: str
    system: str

    def __str__(self) -> str:
        return f"{self.cpus} CPUs, shared by node and clients; Python {self.python}; {self.system}"


def this_machine() -> Machine:
    """Describe the current machine."""
    # Drop the build name that follows the kernel version.
    release = platform.release().partition("-")[0]
    return Machine(
        len(os.sched_getaffinity(0)),
        platform.python_version(),
        f"{platform.system()} {release} {platform.machine()}",
    )


def this_commit() -> str:
    """Return the commit of this checkout, marked if files were changed; empty outside of Git."""
    command = ["git", "-C", str(Path(__file__).parent), "describe", "--always", "--dirty"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except FileNotFoundError:
        return ""
