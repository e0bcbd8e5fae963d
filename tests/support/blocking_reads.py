"""Finds the view reads that block the event loop; see `chronosdb.node.runtime.disk.loop_reads`."""

import sys
from traceback import walk_stack

from chronosdb.node.runtime.disk.loop_reads import CURRENT
from chronosdb.node.runtime.disk.watched_views import WatchedViews

#: These read outside an attempt, so a slow disk stalls the node there. Do not add to them.
KNOWN = {
    "KeyScan._search",
    "PartitionState._restore_ended",
    "Withdrawer._plan",
}


def watch(monkeypatch):
    """Return a set that collects the callers of each read that the loop makes outside an attempt."""
    found = set()

    def watched(read):
        def call(*arguments, **options):
            if CURRENT.reads is None and (callers := _callers_on_loop(sys._getframe(1))):
                found.add(callers)
            return read(*arguments, **options)

        return call

    for name in ("get", "get_many", "scan"):
        monkeypatch.setattr(WatchedViews, name, watched(getattr(WatchedViews, name)))
    return found


def _callers_on_loop(innermost):
    """Name the callers, unless one is a test, a real or simulated thread, or `KNOWN`."""
    names = []
    for frame, _ in walk_stack(innermost):
        module = frame.f_globals.get("__name__", "")
        name = frame.f_code.co_qualname
        if module.startswith("tests.node.") or module.endswith("threads") or name in KNOWN:
            break
        if module.startswith("trio."):
            return " < ".join(names)
        names.append(name)
    return None
