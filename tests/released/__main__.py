"""Does the installed version keep what each release promised?

python -m tests.released [surface|data|program|typescript]
"""

import os
import subprocess
import sys
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from importlib import import_module
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from tests.released import typescript
from tests.released.compare import confirmed
from tests.released.nodes import (
    END_WITH_PARENT,
    HTTP,
    KAFKA,
    PATIENCE,
    SPARE,
    absent,
    clear_environment,
    new_site,
    running,
)

PARTS = ("surface", "data", "program", "typescript")
SHOWN_MAX = 40
#: Parts that run side by side. Each waits much of the time, so this suits two cores.
PROCESSES = 4


def run_program(release: Path) -> Iterator[str]:
    """Every program gets the same arguments, and takes those that it knows. Add new ones last."""
    with (
        new_site("single", kafka=True, webhooks=True) as site,
        new_site("secure") as secure,
        running(site),
        running(secure),
    ):
        command = [sys.executable, str(release / "program.py"), site.address(), site.address(HTTP)]
        command += [site.address(KAFKA) if site.kafka else "off"]
        command += [secure.address(), secure.address(HTTP), str(secure.folder / "made")]
        command += [site.address(SPARE), secure.address(SPARE)]
        done = subprocess.run(
            command,
            cwd=site.folder,
            capture_output=True,
            text=True,
            timeout=3 * PATIENCE,
            check=False,
        )
    print(done.stdout, end="", flush=True)
    if done.returncode:
        yield f"exit code {done.returncode}\n{done.stderr[-3000:]}"


def problems(part: str, release: Path, *layout: str) -> Iterator[str]:
    try:
        if part == "program":
            yield from confirmed("the program", lambda: run_program(release))
        else:  # Imported here: a version that cannot be imported is a finding like any other.
            yield from import_module(f"tests.released.{part}").check(release, *layout)
    except Exception:  # noqa: BLE001 - reported as a finding
        yield traceback.format_exc()


def run(part: str, releases: list[Path], *layout: str) -> list[tuple[str, int, float]]:
    """For each release, the number of problems and the seconds."""
    results = []
    for release in releases:
        began = time.monotonic()
        found = list(problems(part, release, *layout))
        for problem in found[:SHOWN_MAX]:
            print(f"{release.name} {part}: {problem}", flush=True)
        results.append((f"{release.name} {part}", len(found), time.monotonic() - began))
    return results


def main(parts: list[str]) -> int:
    releases = sorted(one.parent for one in Path(__file__).resolve().parent.glob("*/surface.json"))
    if not releases or not set(parts) <= set(PARTS):
        print(f"FAILED: needs a recorded release, and no argument but {', '.join(PARTS)}")
        return 1
    clear_environment()
    if os.environ.get("CI") and (missing := [*absent(), *filter(None, [typescript.lacking()])]):
        print(f"FAILED: CI must check everything, and lacks {', '.join(missing)}")
        return 1
    for extra in absent():
        print(f"skipped: all that needs the extra `{extra}`, which is not installed", flush=True)
    return check(releases, parts)


def check(releases: list[Path], parts: list[str]) -> int:
    # The longest first. One look at the surface serves all releases.
    by_size = sorted(releases, key=lambda one: -(one / "surface.json").stat().st_size)
    jobs: list[Any] = [("surface", by_size)]
    for one in by_size:
        jobs += [("data", [one], file.stem) for file in sorted(one.glob("data/*.json"))]
    if lacking := typescript.lacking():
        print(f"skipped: the TypeScript client; it needs {lacking}", flush=True)
    else:  # One build serves all releases.
        jobs += [("typescript", [one for one in by_size if (one / "typescript.json").exists()])]
    jobs += [("program", [one]) for one in by_size]
    began = time.monotonic()
    counts = Counter[str]()
    seconds = defaultdict[str, float](float)
    with ProcessPoolExecutor(PROCESSES, get_context("fork"), END_WITH_PARENT) as pool:
        for future in [pool.submit(run, *job) for job in jobs if job[0] in (parts or PARTS)]:
            for name, count, took in future.result():
                counts[name] += count
                seconds[name] += took
    said = ", ".join(
        f"{name} {f'BROKEN ({count})' if count else 'kept'} {seconds[name]:.0f} s"
        for name, count in sorted(counts.items())
    )
    failed = any(counts.values())
    print(f"{'FAILED' if failed else 'OK'}: {said}; {time.monotonic() - began:.0f} s in all")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
