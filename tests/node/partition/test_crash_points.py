"""The guarantees hold after a power cut or error at every disk call of a busy scenario."""

import errno
from contextlib import suppress
from itertools import count
from random import Random

import pytest

from chronosdb.wire.errors import Overloaded
from tests.support.checking_client import CheckingClient
from tests.support.in_process import START_MS, Broker, broker
from tests.support.raw_client import event
from tests.support.soak import soak


async def scenario(node: Broker, checker: CheckingClient) -> None:
    """Publish, fire, ack, nack, checkpoint and restart, in about 15 virtual seconds."""
    await checker.connect()
    await checker.publish(*(event(f"a{i}", START_MS + 1000 * i, b"x" * 600) for i in range(4)))
    got = await checker.receive(1500)
    await checker.ack(got[:1])
    for delivery in got[1:]:
        await checker.nack(delivery, 700)
    await checker.publish(event("a0", START_MS, b"x" * 600), event("b", START_MS + 4000))
    await checker.receive(500)
    if not node.died:
        await node.stop()
        await node.start()
        await checker.connect()
    await checker.publish(event("c"), event("d", START_MS + 9000))
    got = await checker.receive(3000)
    await checker.ack(got[::2])
    await checker.receive(3000)


@pytest.mark.long
@pytest.mark.parametrize(
    ("torn", "step"), [soak(False, 1), soak(True, 1), (True, 7)], ids=["clean", "torn", "sample"]
)
async def test_a_power_cut_at_any_disk_call_breaks_no_guarantee(clock, torn, step):
    for n in count(1, step):
        async with broker(clock, seed=n, checkpoint_interval_ms=2000) as node:
            checker = CheckingClient(node)
            node.disk.cut_power_at(n)
            reached = not await node.survives(scenario(node, checker))
            await node.crash(Random(n) if torn else None)
            await node.start()
            await checker.connect()
            await checker.finish(START_MS + 20_000)
        if not reached:
            break
    assert n > 40


@pytest.mark.soak
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
async def test_an_error_at_any_disk_call_breaks_no_guarantee(clock, code):
    """One call fails, and the node either continues or exits. A failed write writes half."""
    for n in count(1):
        async with broker(clock, seed=n, checkpoint_interval_ms=2000) as node:
            checker = CheckingClient(node)
            node.disk.fail_at(n, code)
            with suppress(Overloaded):  # the expected response to ENOSPC
                await node.survives(scenario(node, checker))
            reached = not node.disk.armed
            await node.crash(Random(n))
            await node.start()
            await checker.connect()
            await checker.finish(START_MS + 20_000)
        if not reached:
            break
    assert n > 40
