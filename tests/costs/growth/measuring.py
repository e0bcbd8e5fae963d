"""Measure the phases of a row on a node in virtual time."""

import gc
import sys
import time
from collections import Counter
from contextlib import aclosing, contextmanager
from functools import cache
from math import inf
from unittest.mock import patch

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from chronosdb.node.groups.subscription import Subscription
from tests.costs.growth.table import ROWS, SETUP
from tests.support.in_process import broker
from tests.support.secured import ADMIN_TOKEN, require_login
from tests.support.sick_disks import sick_disks
from tests.support.webhooks import ALLOW, internet

#: With ten times as many items, each may cost this many times as much.
GROWTH_MAX = 2.0
_FSYNC_S = 0.1
_NODE_PACKAGES = tuple(f"/chronosdb/{name}/" for name in ("node", "raft", "sched", "wal"))
#: The simulated disk lists a directory by testing the path of every file.
_SIMULATED = ("wal/memory_kv.py", "wal/layout.py")


@cache
def _is_counted(path):
    return any(map(path.__contains__, _NODE_PACKAGES)) and not path.endswith(_SIMULATED)


@contextmanager
def lines():
    """Count the lines that the node executes, by function. Yield a function that takes the counts.

    One line can search a whole list in C. Comparisons of members therefore count too; for other
    objects, only `cpu_time` shows that.
    """
    counts = Counter()

    def on_line(frame, _event, _argument):
        counts[frame.f_code.co_qualname] += 1
        return on_line

    def compare(one, other):
        counts["comparisons of members"] += 1
        return one is other

    def take():
        taken = counts.copy()
        counts.clear()
        return taken

    before = sys.gettrace()
    sys.settrace(lambda frame, *_: on_line if _is_counted(frame.f_code.co_filename) else None)
    try:
        with patch.object(Subscription, "__eq__", compare):
            yield take
    finally:
        sys.settrace(before)


class _Steps(trio.abc.Instrument):
    def __init__(self, take_lines):
        self._take_lines = take_lines
        self._longest = Counter()

    def after_task_step(self, _task):
        step = self._take_lines()
        # Opening a log verifies its last `recheck_bytes` at once, however small the records are.
        if not step["inspect_log"]:
            self._longest = max(self._longest, step, key=Counter.total)

    def take(self):
        taken, self._longest = self._longest, Counter()
        return taken


@contextmanager
def longest_step():
    """Like `lines`, but take those of the longest step of a task. A thread's job is such a step."""
    with lines() as take_lines:
        trio.lowlevel.add_instrument(steps := _Steps(take_lines))
        try:
            yield steps.take
        finally:
            trio.lowlevel.remove_instrument(steps)


@contextmanager
def cpu_time():
    """Like `lines`, but take microseconds of this process, with its clients and simulated disk."""
    marks = [time.process_time()]

    def take():
        marks.append(time.process_time())
        return Counter({"CPU time": round((marks[-1] - marks[-2]) * 1e6)})

    gc.disable()  # A node makes full collections only rarely.
    try:
        yield take
    finally:
        gc.enable()


@contextmanager
def virtual_time():
    """Like `lines`, but take seconds of virtual time, in which only the disk is slow."""
    marks = [trio.current_time()]

    def take():
        marks.append(trio.current_time())
        return marks[-1] - marks[-2]

    yield take


async def _costs(row, count, meter):
    costs = {}
    clock = trio.lowlevel.current_clock()
    async with internet() as net, broker(clock, start=False, **ALLOW) as node:
        net.attach(node)
        require_login(node)
        await node.start()
        async with (
            node.library(token=ADMIN_TOKEN, timeout_s=600) as db,
            aclosing(row(node, db, count)) as phases,
        ):
            assert await anext(phases) == SETUP
            with meter() as take:
                async for phase in phases:
                    await wait_all_tasks_blocked()
                    costs[phase] = take()
    return costs


def costs_of(row, count, meter=lines):
    """Return the costs of each phase of a row."""
    return trio.run(_costs, row, count, meter, clock=MockClock(autojump_threshold=0))


def disk_waits(row, count, monkeypatch):
    """Return for how many fsyncs, one after the other, each phase of a row waits."""

    async def on_slow_disk(node, db, count):
        async with aclosing(row(node, db, count)) as phases:
            async for phase in phases:
                disks.slow(node, _FSYNC_S, inf)
                yield phase
        disks.slow(node, 0, 0)

    with sick_disks(monkeypatch) as disks:
        seconds = costs_of(on_slow_disk, count, virtual_time)
    return {phase: round(one / _FSYNC_S) for phase, one in seconds.items()}


def growth(name, count, meter=lines):
    """Return by phase how the cost per item grows from a tenth of `count`, and what grows most."""
    few, many = (costs_of(ROWS[name][0], size, meter) for size in (count // 10, count))
    found = {}
    for phase, costs in many.items():
        linear = Counter({where: 10 * cost for where, cost in few[phase].items()})
        culprits = [where for where, _ in (costs - linear).most_common(3)]
        found[phase] = costs.total() / linear.total(), culprits
    return found
