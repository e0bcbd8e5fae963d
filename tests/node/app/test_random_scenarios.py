"""Seeded random scenarios on a standalone node, checked against I1 to I8 and I13.

The seed determines publishes, acks, nacks, power failures, surviving writes, clock steps and disk
latency. Rerun one seed with `pytest -k 'scenarios and [17]'`; raise SEEDS to run more.
"""

from contextlib import suppress
from random import Random

import pytest
from trio.testing import MockClock

from chronosdb.wire.errors import ChronosError
from tests.support.checking_client import CheckingClient
from tests.support.in_process import START_MS, Broker, broker
from tests.support.raw_client import event
from tests.support.soak import soak_after

SEEDS = 40
STEPS = 60
HORIZON_MS = 30_000


async def publish(node: Broker, checker: CheckingClient, rng: Random) -> None:
    """Publish new events due within 30 s, and some duplicates."""
    rows = [
        event(
            f"e{len(checker.sent) + i}",
            node.now_ms + rng.choice([-1000, 0, 1, 50, rng.randrange(HORIZON_MS)]),
            rng.randbytes(rng.choice([0, 10, 700])),
            key=rng.choice([b"", b"k"]),
        )
        for i in range(rng.choice([1, 1, 3, 20]))
    ]
    known = list(checker.sent.values())
    rows += rng.sample(known, min(len(known), rng.choice([0, 0, 2])))
    await checker.publish(*rows)


async def consume(_: Broker, checker: CheckingClient, rng: Random) -> None:
    """Receive events and randomly ack, nack or ignore each one."""
    got = await checker.receive(rng.choice([1, 100, 2000]))
    await checker.ack([d for d in got if rng.random() < 0.6])
    for delivery in got:
        if delivery.position not in checker.asked and rng.random() < 0.5:
            await checker.nack(delivery, rng.randrange(3000))


async def crash(node: Broker, checker: CheckingClient, rng: Random) -> None:
    """Cut the power once or twice, sometimes during a write."""
    if rng.random() < 0.5:
        node.disk.cut_power_at(rng.randint(1, 6))
        with suppress(ChronosError):  # Reading the original of a duplicate may fail.
            await publish(node, checker, rng)
    for _ in range(rng.choice([1, 1, 2])):
        await node.crash(rng if rng.random() < 0.5 else None)
        await node.wait(rng.choice([0, 5000]))
        await node.start()
    await checker.connect()


async def restart(node: Broker, checker: CheckingClient, rng: Random) -> None:
    """Restart gracefully, sometimes discarding the views."""
    await node.stop()
    if rng.random() < 0.3:
        node.views.discard()
    await node.start()
    await checker.connect()


async def set_clock(node: Broker, _: CheckingClient, rng: Random) -> None:
    """Step the wall clock forward or backward."""
    node.step_clock(rng.choice([-20_000, -100, 100, 20_000]))


async def rejoin(_: Broker, checker: CheckingClient, __: Random) -> None:
    """Reconnect the consumer."""
    await checker.connect()


ACTIONS = [publish] * 6 + [consume] * 8 + [crash, restart, set_clock, rejoin]


@pytest.mark.long
@pytest.mark.parametrize("seed", soak_after(4, range(SEEDS)))
async def test_random_scenarios_keep_the_guarantees(clock: MockClock, seed: int) -> None:
    rng = Random(seed)
    async with broker(
        clock,
        seed=seed,
        fsync=rng.choice(["batch", "batch", "every_event"]),
        checkpoint_interval_ms=3000,
        max_attempts=1000,
        ack_timeout_ms=2000,
        backoff_ms=100,
    ) as node:
        checker = CheckingClient(node)
        await checker.connect()
        slowness = rng.choice([0, 0.001, 0.02])
        node.threads.delay_s = lambda: rng.random() * slowness
        for _ in range(STEPS):
            await rng.choice(ACTIONS)(node, checker, rng)
        node.threads.delay_s = float
        await node.crash(rng)
        await node.start()
        await checker.connect()
        await checker.finish(max(node.now_ms, START_MS) + 2 * HORIZON_MS + 100_000)
