"""Measure the CPU time and peak memory of `chronos publish --file` for growing files.

Usage: python -m tests.process.import_scaling 100000 1000000
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from tests.process.harness import NodeProcess, chronos

LINE = '{"id": "r-%09d", "payload": "Call Ann", "at": "2040-01-05T09:00:00Z"}\n'


def measure(address: str, topic: str, path: Path, count: int) -> str:
    with path.open("w") as file:
        file.writelines(LINE % n for n in range(count))
    script = Path(sys.executable).with_name("chronos")
    words = [script, "--server", address, "publish", topic, "--file", path]
    _, status, usage = os.wait4(os.posix_spawn(script, words, os.environ), 0)
    assert status == 0
    return f"{usage.ru_utime + usage.ru_stime:.1f} s of CPU, {usage.ru_maxrss // 1024} MiB\n"


async def main(folder: Path, counts: list[str]) -> None:
    async with NodeProcess(folder / "data", folder / "node.log", ("--http", "off")) as node:
        await node.start()
        for count in counts:
            await chronos("topic", "create", count, "--partitions", "4", node=node)
            args = (node.address, count, folder / "events.jsonl", int(count))
            sys.stdout.write(await trio.to_thread.run_sync(measure, *args))
            sys.stdout.flush()


if __name__ == "__main__":
    with TemporaryDirectory() as directory:
        trio.run(main, Path(directory), sys.argv[1:])
