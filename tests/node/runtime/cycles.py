"""Finds the node's objects that only a garbage collection would free."""

import gc
from collections import Counter
from contextlib import asynccontextmanager
from types import FrameType

import trio
from trio.testing import wait_all_tasks_blocked

_PACKAGES = (*(f"chronosdb.{name}." for name in ("node", "raft", "sched", "wal")), "hypercorn.")


def _name(thing):
    if type(thing) is FrameType:
        return f"{thing.f_globals['__name__']}.{thing.f_code.co_qualname}()"
    return f"{type(thing).__module__}.{type(thing).__name__}"


@asynccontextmanager
async def no_cycles(settle_s=5):
    """Fail if the block leaves objects or frames of the node, or of its HTTP server, in a cycle."""
    gc.freeze()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        await trio.sleep(settle_s)
        await wait_all_tasks_blocked()
        gc.collect()
        found = Counter(name for name in map(_name, gc.garbage) if name.startswith(_PACKAGES))
        assert not found, found
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.unfreeze()
