"""Run crash scripts in order until enough states have been checked."""

import logging
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from itertools import count
from multiprocessing import get_context
from typing import Final

from tests.crash.journal_script import JournalScript
from tests.crash.log_script import LogScript
from tests.crash.partition_script import PartitionScript
from tests.crash.watch import Tally

#: The kinds of script, in rotation. The states of a single log are the quickest to check.
_SCRIPTS: Final = (PartitionScript, LogScript, LogScript, JournalScript)


def run_script(number: int, sought: str | None = None) -> Tally:
    """Run the script with this number, up to a `sought` violation. The result is deterministic."""
    script = _SCRIPTS[number % len(_SCRIPTS)](number)
    script.tally.sought = sought
    try:
        script.run()
    except Exception as error:  # noqa: BLE001 - any failure of the script is a finding
        script.tally.fail("life", error)
    return script.tally


def run_campaign(first: int, states: int, jobs: int) -> Iterator[tuple[int, Tally]]:
    """Yield each script's number and result, from `first` until `states` states are checked."""
    done = 0
    for number, tally in _scripts(first, jobs):
        yield number, tally
        done += tally.states
        if done >= states:
            return


def _scripts(first: int, jobs: int) -> Iterator[tuple[int, Tally]]:
    """Run scripts from `first` indefinitely and yield their results in order."""
    if jobs == 1:
        yield from ((number, run_script(number)) for number in count(first))
        return
    running: deque[tuple[int, Future[Tally]]] = deque()
    with ProcessPoolExecutor(jobs, get_context("spawn"), logging.disable) as pool:
        try:
            for number in count(first):
                running.append((number, pool.submit(run_script, number)))
                if len(running) >= 4 * jobs:
                    oldest, future = running.popleft()
                    yield oldest, future.result()
        finally:
            pool.shutdown(wait=True, cancel_futures=True)
