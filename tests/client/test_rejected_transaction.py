"""A `Reject` in a transaction's block is recorded like one in a handler."""

import pytest
import trio

from chronosdb.client import Reject
from tests.support.in_process import broker


async def test_its_dead_letter_has_the_error(clock):
    async with broker(clock) as node, node.library() as db:
        await db.create_topic("t")
        await db.publish("t", b"x")
        async with db.consume("t", group="g") as events:
            event = await anext(events)
            with pytest.raises(Reject):
                async with event.transaction():
                    raise Reject("no such order")
        await trio.sleep(1)
        [letter] = [one async for one in db.dlq.list("t")]
    assert "Reject" in letter.traceback
