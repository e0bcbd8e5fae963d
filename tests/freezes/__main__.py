"""Freeze the descendants of pytest at random, and print each freeze as a line of JSON.

`pytest --freeze SEED` starts this process. It ends when pytest writes to it or dies.
"""

import json
import os
import random
import select
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from tests.freezes.processes import descendants, frozen

PAUSE_S = 1, 4
FREEZE_S = 0.1, 1
SHARE_OF_ALL = 0.3


def describe(pid):
    with suppress(OSError):
        words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ").split()
        return " ".join([f"process {pid}:", *(Path(word).name for word in words)])[:120]
    return f"process {pid}"


def main(root, seed):
    def wait(seconds):
        """Sleep, and return whether the run goes on."""
        return not select.select([sys.stdin], [], [], seconds)[0] and os.getppid() == root

    # A signal must not end this process while others are frozen.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    chance = random.Random(seed)
    while wait(chance.uniform(*PAUSE_S)):
        seconds = chance.uniform(*FREEZE_S)
        is_all = chance.random() < SHARE_OF_ALL
        place = chance.random()
        if not (parents := descendants(root)):
            continue
        one = list(parents)[int(place * len(parents))]
        what = "all processes" if is_all else describe(one)
        start_s = time.time()
        with frozen(parents, list(parents) if is_all else [one]) as stopped:
            wait(seconds)
        if stopped:
            sys.stdout.write(json.dumps([start_s, time.time(), what]) + "\n")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
