"""Closing a blocking client while another thread enters one of its blocks."""

import trio

from chronosdb.client import ConnectionLost
from chronosdb.client.sync.portal import Call, open_portal


async def test_a_block_that_its_own_thread_cancels_does_not_fail_the_close():
    block = Call(trio.sleep_forever)

    async def cancelled_meanwhile():
        block.cancel()

    async with open_portal() as portal:
        portal.finishers[block] = cancelled_meanwhile
    assert isinstance(block.result.error, ConnectionLost)
