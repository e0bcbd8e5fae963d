"""A client that is used on another event loop than its own says so when it times out."""

import asyncio

import pytest

from chronosdb.client import Timeout, connect


async def publish(db):
    await db.publish("t", b"")


async def look_up(db):
    await db.get("t", "a")


async def consume(db):
    async with db.consume("t", group="g"):
        pass


async def send(db):
    async with db.publisher("t", strict=True) as publisher:
        await publisher.send(b"")


@pytest.mark.long
@pytest.mark.parametrize("call", [publish, look_up, consume, send])
def test_a_timeout_names_the_event_loop(server, call):
    with asyncio.Runner() as own, asyncio.Runner() as other:
        connected = own.get_loop().create_future()
        done = asyncio.Event()

        async def hold():
            async with connect(server, timeout=2) as db:
                await db.create_topic("t")
                await publish(db)
                await asyncio.sleep(0.1)
                connected.set_result(db)
                await done.wait()

        holder = own.get_loop().create_task(hold())
        db = own.get_loop().run_until_complete(asyncio.wait_for(connected, 20))
        with pytest.raises(Timeout, match="another event loop"):
            other.run(asyncio.wait_for(call(db), 15))
        done.set()
        own.get_loop().run_until_complete(holder)
