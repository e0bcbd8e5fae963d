"""Every kind of endpoint gets its good events, and is spared its bad ones.

`WEBHOOK_KINDS=2000 pytest` tries more combinations than the suite does.
"""

import os
from random import Random

import pytest
import trio

from chronosdb.node.frontends.webhooks import attempt_rules
from tests.node.webhooks.endpoints import TIMEOUT_S, TOKEN, Kind, Site, all_kinds
from tests.support.soak import soak_after
from tests.support.webhooks import ADDRESS, URL, hooked, letters, publish

pytestmark = pytest.mark.usefixtures("steady")

KINDS = Random(0).sample(all_kinds(), int(os.environ.get("WEBHOOK_KINDS", "80")))
#: It stands for the three days of `Wait.LONG`.
LONG_S = 600
CALLS_MAX = 40


async def keep_publishing(db, good):
    for number in range(12):
        await trio.sleep(7)
        await publish(db, 1, f"later{number}-", key=f"tenant{number % 3}")
        good.add(f"later{number}-0")


async def cause_fault(db, site, nursery, rng):
    """Start the site's fault, and return the ids of the bad events."""
    kind = site.kind
    if kind.fault.startswith("outage"):
        # Only the passing of time ends the doubt if the node cannot see past the gateway.
        sees_outage = kind.guard != "nothing" and kind.gateway in {"none", "passes", "ignores"}
        nursery.start_soon(site.be_away, rng.uniform(1, 500 if sees_outage else 29 * TIMEOUT_S))
        return set()
    count = 5 if kind.fault.startswith("tenant") else 1
    await publish(db, count, "bad", key="broken" if count > 1 else None)
    return {f"bad{number}" for number in range(count)}


@pytest.mark.long
@pytest.mark.parametrize("kind", soak_after(16, KINDS), ids=str)
async def test_good_events_arrive_and_bad_ones_die(clock, monkeypatch, kind):
    monkeypatch.setattr(attempt_rules, "_LONG_S", LONG_S)
    rng = Random(str(kind))
    async with (
        hooked(clock, partitions=1, webhook_checks=kind.guard != "nothing") as (_, db, net),
        trio.open_nursery() as nursery,
    ):
        site = Site(kind, nursery)
        net.servers[ADDRESS] = site.serve
        await db.webhooks.create(
            "t",
            "g",
            URL,
            timeout=TIMEOUT_S,
            max_attempts=2,
            concurrency=rng.choice([1, 16]),
            headers={"authorization": TOKEN},
        )
        await publish(db, rng.randrange(2), "before")
        await trio.sleep(1)
        bad = await cause_fault(db, site, nursery, rng)
        await trio.sleep(rng.choice([0.01, 1]))
        await publish(db, 1, "good", meta={"audit": "x" * rng.choice([10, 9000])})
        good = {"good0"}
        if kind.traffic == "busy":
            await keep_publishing(db, good)
        with trio.move_on_after(10 * LONG_S):
            while (await db.group("t", "g")).lag:  # noqa: ASYNC110
                await trio.sleep(20)
        await trio.sleep(1)
        assert set(await letters(db)) == bad
        assert good <= set(site.finished)
        assert None not in site.finished
        assert max(map(site.posted.count, bad), default=0) <= CALLS_MAX
        nursery.cancel_scope.cancel()


@pytest.mark.long
@pytest.mark.parametrize("gateway", ["403", "405", "drops", "answers"])
async def test_a_lone_event_outlasts_thirty_timeouts_behind_a_gateway_for_post(db, net, gateway):
    async with trio.open_nursery() as nursery:
        site = Site(Kind("many", "takes", "method", gateway, "node", "outage_hangs", ""), nursery)
        net.servers[ADDRESS] = site.serve
        await db.webhooks.create("t", "g", URL, timeout=TIMEOUT_S, max_attempts=1)
        nursery.start_soon(site.be_away, 29 * TIMEOUT_S)
        await publish(db, 1)
        await trio.sleep(60 * TIMEOUT_S)
        assert site.finished == ["e0"]
        nursery.cancel_scope.cancel()
