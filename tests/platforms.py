"""Check the source for the systems that CI does not run on.

    python -m tests.platforms

All code must pass mypy for macOS. For Windows, only the client and `chronosdb.testing` must. The
latter runs a part of the node, so it is also run without each name that mypy misses in the node.
"""

import re
import subprocess
import sys
from typing import Final

from tests.tidy.repository import ROOT

_FOR_WINDOWS: Final = ("client/", "node/chronosdb/testing/")
_MISSING_NAME: Final = re.compile(r'Module has no attribute "(\w+)"')


def type_errors(platform: str) -> list[str]:
    """Return mypy's errors for a value of `sys.platform`."""
    cache = ROOT / ".mypy_cache" / platform
    command = [sys.executable, "-m", "mypy", "--platform", platform, "--cache-dir", cache]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    errors = [line for line in ended.stdout.splitlines() if ": error: " in line]
    if ended.returncode and not errors:
        sys.exit(f"mypy failed for {platform}:\n{ended.stdout}{ended.stderr}")
    return errors


def main() -> None:
    on_windows = type_errors("win32")
    problems = [f"darwin: {line}" for line in type_errors("darwin")]
    problems += [f"win32: {line}" for line in on_windows if line.startswith(_FOR_WINDOWS)]
    missing = sorted(set(_MISSING_NAME.findall("\n".join(on_windows))))
    command = [sys.executable, ROOT / "tests/testing/without_linux.py", *missing]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    if ended.returncode:
        problems.append(f"chronosdb.testing needs something that Windows lacks:\n{ended.stderr}")
    if problems:
        sys.exit("\n".join(problems))
    sys.stdout.write(f"The types pass, and chronosdb.testing runs without {len(missing)} names.\n")


if __name__ == "__main__":
    main()
