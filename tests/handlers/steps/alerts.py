"""Scrapes the machines while nothing serves. `rules.topic` evaluates the shipped alerts on that."""

from math import inf

import trio

from chronosdb.client import ChronosError
from tests.handlers.consumers import RECEIPTS

#: A majority is out for this long before a publish tests whether anything serves.
_OUT_S = 8


async def watch_alerts(world):
    """Log all machines' metrics once in each outage that makes a publish time out."""

    def outages():
        since_s = trio.current_time() - _OUT_S
        own = [one for one in world.history.outages if one[1] < since_s and one[2] == inf]
        return own if 2 * len(own) > len(world.program.machines) else None

    tested = None
    while True:
        await trio.sleep(2)
        if (out := outages()) in (None, tested):
            continue
        tested = [list(one) for one in out]
        begin_s = trio.current_time()
        try:
            await world.db.publish(RECEIPTS, b"probe")
        except ChronosError:
            pages = [await machine.scrape() for machine in world.stage.machines]
            if outages() == tested:
                world.note("metrics in an outage", begin_s, pages)
