"""Polling for conditions that no event reports."""

from inspect import isawaitable

import trio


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
