"""Polling for conditions that no event reports."""

import time
from contextlib import suppress
from inspect import isawaitable

import trio

from chronosdb.client import Conflict


async def until(condition, within_s=30, every_s=0.1):
    """Return the first true result of a plain or async function, or raise TooSlowError."""
    with trio.fail_after(within_s):
        while True:
            result = condition()
            if isawaitable(result):
                result = await result
            if result:
                return result
            await trio.sleep(every_s)


def blocking_until(condition, within_s=40, what="the condition"):
    """Block until a function returns a true result and return that, or fail the test."""
    deadline_s = time.monotonic() + within_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"waited {within_s} s in vain for {what}"
        time.sleep(0.02)
    return result


async def once_unused(delete, *names: str) -> None:
    """Delete a group or topic, which is refused until every node knows that its members have left."""
    with trio.fail_after(120, shield=True):
        while True:
            with suppress(Conflict):
                await delete(*names)
                return
            await trio.sleep(1)
