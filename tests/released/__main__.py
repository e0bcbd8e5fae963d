"""Does the installed version open each release's data, and keep what the last one's manual shows?

python -m tests.released [surface|data|program|typescript] [--share K N]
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

import click

from tests.released import breaks, typescript
from tests.released.compare import confirmed
from tests.released.nodes import (
    END_WITH_PARENT,
    HTTP,
    PATIENCE,
    absent,
    clear_environment,
    new_site,
    running,
)

HERE = Path(__file__).resolve().parent
PARTS = ("surface", "data", "program", "typescript")
SHOWN_MAX = 40
#: Parts that run side by side. Each waits much of the time, so this suits two cores.
PROCESSES = 4


def run_program(release: Path) -> Iterator[str]:
    with new_site("single") as site, running(site):
        (site.folder / "program.py").write_text(breaks.upgraded(release / "program.py"))
        command = [sys.executable, "program.py", site.address(), site.address(HTTP)]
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


def run(part: str, release: Path, *layout: str) -> tuple[int, float, set[str]]:
    """The number of problems, the seconds, and the deliberate breaks that were met."""
    began = time.monotonic()
    found = list(problems(part, release, *layout))
    for problem in found[:SHOWN_MAX]:
        print(f"{release.name} {part}: {problem}", flush=True)
    return len(found), time.monotonic() - began, breaks.met


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("wanted", nargs=-1, type=click.Choice(PARTS))
@click.option(
    "--share",
    type=(int, click.IntRange(1)),
    default=(0, 1),
    metavar="K N",
    help="Of the releases before the last, open one layout in N. Any N consecutive values of K cover all.",
)
def main(wanted: tuple[str, ...], share: tuple[int, int]) -> None:
    """Run the WANTED parts of the check (default: all)."""
    clear_environment()
    if os.environ.get("CI") and (missing := [*absent(), *filter(None, [typescript.lacking()])]):
        sys.exit(f"FAILED: CI must check everything, and lacks {', '.join(missing)}")
    for extra in absent():
        print(f"skipped: all that needs the extra `{extra}`, which is not installed", flush=True)
    parts = list(wanted or PARTS)
    if "typescript" in parts and (lacking := typescript.lacking()):
        print(f"skipped: the TypeScript client; it needs {lacking}", flush=True)
        parts.remove("typescript")
    [newest] = (one.parent for one in HERE.glob("*/surface.json"))
    sys.exit(check(newest, parts, layouts_in(newest, *share)))


def layouts_in(newest: Path, share: int, shares: int) -> list[Path]:
    """The recorded layouts of one share, the longest first. All shares take about as long."""
    files = sorted(HERE.glob("*/data/*.json"), key=lambda one: (-one.stat().st_size, one))
    older = sorted((one for one in files if newest not in one.parents), key=lambda one: one.stem)
    left_out = set(older) - set(older[share % shares :: shares])
    return [one for one in files if one not in left_out]


def check(newest: Path, parts: list[str], layouts: list[Path]) -> int:
    jobs: list[Any] = [("surface", newest), ("typescript", newest)]
    jobs += [("data", file.parents[1], file.stem) for file in layouts]
    jobs += [("program", newest)]
    began = time.monotonic()
    counts = Counter[str]()
    seconds = defaultdict[str, float](float)
    met = set[str]()
    with ProcessPoolExecutor(PROCESSES, get_context("fork"), END_WITH_PARENT) as pool:
        futures = {pool.submit(run, *job): job for job in jobs if job[0] in parts}
        for future, (part, release, *_) in futures.items():
            count, took, found = future.result()
            counts[f"{release.name} {part}"] += count
            seconds[f"{release.name} {part}"] += took
            met |= found
    for fault in breaks.faults(newest, parts, met):
        print(f"breaks.toml: {fault}")
        counts["breaks.toml"] += 1
    said = ", ".join(
        f"{name} {f'BROKEN ({count})' if count else 'kept'} {seconds[name]:.0f} s"
        for name, count in sorted(counts.items())
    )
    failed = any(counts.values())
    print(f"{'FAILED' if failed else 'OK'}: {said}; {time.monotonic() - began:.0f} s in all")
    return int(failed)


if __name__ == "__main__":
    main()
